"""
Setting types for a plugin's `Config`, in addition to the basic Python types and dataclasses.

Each type refers to its parser by name, so that workers need not import the config package.
"""

from copy import copy
from dataclasses import dataclass, field
from typing import Annotated, Any


@dataclass(frozen=True, slots=True)
class ParserTag:
    """`Annotated` metadata that names the config parser for a setting."""

    parser: str


Duration = Annotated[float, ParserTag("duration")]
"""The operator writes a duration such as "1.5s" or "10m", and the plugin receives it in seconds."""
Size = Annotated[int, ParserTag("size")]
"""The operator writes a size such as "64KiB", and the plugin receives it in bytes."""
Share = Annotated[float, ParserTag("share")]
"""The operator writes a percentage such as "20%", and the plugin receives a fraction such as 0.2."""
Rate = Annotated[float, ParserTag("rate")]
"""
The operator writes a rate such as "100/s", "30/m" or "5000/h", and the plugin receives the rate per
second.
"""
Secret = Annotated[str, ParserTag("secret")]
"""
A string that is masked in `lb config show` and in logs. The operator may set `NAME_file` instead of
`NAME`, and the plugin then receives the contents of that file. An empty value is an error, unless the
setting's default is "".
"""
# For built-in plugins. The first tag selects the parser, and the second marks the value as a secret.
SecretOrEmpty = Annotated[str, ParserTag("secret_or_empty"), ParserTag("secret")]
PublicText = Annotated[str, ParserTag("served")]
"""
A string that is sent to clients. In a config applied with `lb rollout`, it must not refer to an environment
variable (`${VARIABLE}`).
"""
File = Annotated[str, ParserTag("file")]
"""
The path of a file. The operator may write a path relative to the config file, but the plugin always
receives an absolute path.
"""
PublicFile = Annotated[str, ParserTag("served_file")]
"""
A `File` whose contents are sent to clients. In a config applied with `lb rollout`, the file must be
world-readable.
"""
HeaderName = Annotated[str, ParserTag("header_name")]
"""A header name, converted to lower case."""
Network = Annotated[str, ParserTag("network")]
"""An IP address, a CIDR range such as "10.0.0.0/8", or "unix" for Unix socket clients."""
UrlPath = Annotated[str, ParserTag("url_path")]
"""A URL path, such as "/healthz"."""
ClaimValues = Annotated[dict[str, Any], ParserTag("claim_values")]
"""A table of claim names and their allowed values, for an `AccessRule`."""


def option(description: str, default: Any = ..., *, schema: dict[str, Any] | None = None) -> Any:
    """
    Declare a setting in a plugin's `Config`, with its description and its default.

    Without a default, the setting is required. If the default is a list or a dict, each `Config` object
    gets its own copy. If the default is callable, it is called to create the value.

    `schema` holds JSON Schema keywords, such as `enum` or `maximum`, which text editors use to check the
    config file. Accord does not enforce these keywords, so the plugin must also check the value in
    `Config.__post_init__`.
    """
    kwargs: dict[str, Any] = {} if default is ... else {"default": default}
    if callable(default):
        kwargs = {"default_factory": default}
    elif isinstance(default, list | dict):
        kwargs = {"default_factory": lambda: copy(default)}
    return field(metadata={"description": description, "schema": schema}, **kwargs)
