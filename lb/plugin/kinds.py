"""
What a plugin's Config may hold, besides str, int, float, bool, lists, dicts and dataclasses.

Names of kinds that the config knows: here they are words, so that a worker needs nothing of it.
"""

from __future__ import annotations

from copy import copy
from dataclasses import dataclass, field
from typing import Annotated, Any


@dataclass(frozen=True, slots=True)
class Marked:
    """What sort of value it is, by the name that the config knows."""

    sort: str


Duration = Annotated[float, Marked("duration")]
"""Seconds; the file says "1.5s", "10m"."""
Size = Annotated[int, Marked("size")]
"""Bytes; the file says "64KiB"."""
Share = Annotated[float, Marked("share")]
"""0 to 1; the file says "20%"."""
Rate = Annotated[float, Marked("rate")]
"""Times a second; the file says "100/s", "30/m", "5000/h"."""
Secret = Annotated[str, Marked("secret")]
"""What is never shown: not by `lb config show`, not in a log."""
PublicText = Annotated[str, Marked("served")]
"""Text that clients get to see: a rollout puts no `${VARIABLE}` of an instance into it."""
PublicFile = Annotated[str, Marked("served_file")]
"""A file that clients get to see; one that a rollout names has to be readable for everybody."""
HeaderName = Annotated[str, Marked("header_name")]
"""The name of a header, in lower case."""
Network = Annotated[str, Marked("network")]
"""An address or a network of them, like "10.0.0.0/8"; or "unix", for clients on socket files."""
UrlPath = Annotated[str, Marked("url_path")]
"""A path, like "/healthz"."""


def option(about: str, default: Any = ...) -> Any:
    """
    Declare a key of a Config: what it is for, and what it is unless written.

    Without a default it must be. Of a list or a table each Config has its own; a class or a
    function makes the default.
    """
    how: dict[str, Any] = {} if default is ... else {"default": default}
    if callable(default):
        how = {"default_factory": default}
    elif isinstance(default, list | dict):
        how = {"default_factory": lambda: copy(default)}
    return field(metadata={"about": about}, **how)
