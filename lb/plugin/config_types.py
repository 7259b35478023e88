"""
Setting types for a plugin's `Config`, in addition to the basic Python types and dataclasses.

Each type refers to its parser by name, so that workers need not import the config package.
"""

from __future__ import annotations

from copy import copy
from dataclasses import dataclass, field
from typing import Annotated, Any


@dataclass(frozen=True, slots=True)
class ParserTag:
    """`Annotated` metadata that names the config parser for a setting."""

    parser: str


Duration = Annotated[float, ParserTag("duration")]
"""A duration in seconds. The config has a value such as "1.5s" or "10m"."""
Size = Annotated[int, ParserTag("size")]
"""A size in bytes. The config has a value such as "64KiB"."""
Share = Annotated[float, ParserTag("share")]
"""A fraction from 0 to 1. The config has a value such as "20%"."""
Rate = Annotated[float, ParserTag("rate")]
"""A rate per second. The config has a value such as "100/s", "30/m" or "5000/h"."""
Secret = Annotated[str, ParserTag("secret")]
"""A string that is masked in `lb config show` and in logs."""
PublicText = Annotated[str, ParserTag("served")]
"""A string that is sent to clients. In a config rollout, it must not contain `${VARIABLE}`."""
File = Annotated[str, ParserTag("file")]
"""The absolute path of a file. In the config, it may be relative to the config file."""
PublicFile = Annotated[str, ParserTag("served_file")]
"""A `File` that is sent to clients. In a rollout, the file must be world-readable."""
HeaderName = Annotated[str, ParserTag("header_name")]
"""A header name, converted to lower case."""
Network = Annotated[str, ParserTag("network")]
"""An IP address, a CIDR range such as "10.0.0.0/8", or "unix" for Unix socket clients."""
UrlPath = Annotated[str, ParserTag("url_path")]
"""A URL path, such as "/healthz"."""


def option(description: str, default: Any = ..., *, schema: dict[str, Any] | None = None) -> Any:
    """
    Declare a setting in a plugin's `Config`, with its description and its default.

    Without a default, the setting is required. A list or dict default is copied for each `Config`.
    If the default is callable, it is called to create the value.

    `schema` holds JSON Schema keywords, such as `enum` or `maximum`, that tell editors which values
    `__post_init__` accepts. Accord does not enforce them.
    """
    kwargs: dict[str, Any] = {} if default is ... else {"default": default}
    if callable(default):
        kwargs = {"default_factory": default}
    elif isinstance(default, list | dict):
        kwargs = {"default_factory": lambda: copy(default)}
    return field(metadata={"description": description, "schema": schema}, **kwargs)
