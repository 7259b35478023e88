"""Checks of a plugin's settings, for use in `Config.__post_init__`."""

import re
from typing import Final

from lb.http.header_policy import DROPPED_FROM_REQUEST
from lb.http.headers import FRAMING_HEADERS, Headers, is_valid_header
from lb.plugin.setting_errors import RejectedValueError, SettingError

_DOLLAR_VARIABLE: Final = re.compile(
    r"\$(?:[1-9]|args|host|http_host|remote_addr|request_id|request_uri|scheme|server_name|uri)\b"
)


def check_header_name(key: str, name: str) -> None:
    """Raise ValueError if no header can have this name, which is a part of the setting `key`."""
    if not is_valid_header(name, ""):
        raise SettingError(key, f'{key}: "{name}" is not a valid header name')


def check_readable_header(name: str) -> None:
    """Raise ValueError if plugins never see this header, because it is removed from every request."""
    lower = name.lower()
    _reject_wildcard(name)
    if "_" in lower.partition("-meta-")[0]:
        dashed = name.removeprefix("$").removeprefix("http_").replace("_", "-")  # As in nginx's variables.
        raise RejectedValueError(
            name,
            f"plugins cannot read {name}, because headers with an underscore are removed before plugins"
            f" run; write {dashed}, and have clients send that name",
        )
    if lower.encode() in DROPPED_FROM_REQUEST and lower not in FRAMING_HEADERS:
        raise RejectedValueError(
            name, f"plugins cannot read {name}, because Accord removes it from requests; use another header"
        )


def check_writable_header(name: str) -> None:
    """Raise ValueError if plugins cannot set or remove this request header."""
    _reject_wildcard(name)
    try:
        Headers(b"", b"").set(name, "")
    except ValueError as error:
        raise RejectedValueError(name, str(error)) from None


def _reject_wildcard(name: str) -> None:
    if "*" in name:
        raise RejectedValueError(name, f'"*" is not a wildcard in "{name}"; list each header by name')


def reject_dollar_variables(key: str, text: str, hint: str) -> None:
    """Raise ValueError if `text` has an nginx variable or a `$1`, which would be sent literally."""
    if found := _DOLLAR_VARIABLE.search(text):
        raise SettingError(key, f"{key}: {found[0]} is not replaced with anything; {hint}")
