"""Judges the conditional sections of an `.htaccess` file, such as `<IfModule>`."""

import re
from collections.abc import Sequence
from typing import Final

_VERSION_TEST: Final = re.compile(r"(!?)([<>=]*+)([0-9]{1,3}(?:\.[0-9]{1,3}){0,2})")
_VERSION: Final = (2, 4, 999)
# PHP counts, because a denial for servers without it only keeps them from sending a script's source.
_USUAL_NAMES: Final = (
    "access_compat|alias|auth_basic|authn_(?:core|file)|authz_(?:core|groupfile|host|user)|autoindex|core"
    "|deflate|dir|env|expires|filter|headers|log_config|mime|negotiation|php[0-9]?|rewrite|setenvif|so|ssl"
    "|version"
)
_USUAL_MODULE: Final = re.compile(rf"!?(?:mod_)?(?:{_USUAL_NAMES})(?:\.c|_module)")


def tells_requests_apart(section: str, arguments: Sequence[str]) -> bool:
    """Whether a section's rules are for only some of the requests that a script ordinarily gets."""
    if section in ("limit", "limitexcept"):
        return ("GET" in arguments) != ("POST" in arguments)
    return section == "if"


def depends_on_server(section: str, arguments: Sequence[str]) -> bool:
    """Whether a section applies on only some installations of Apache 2.4."""
    if section == "ifmodule":
        return _USUAL_MODULE.fullmatch("".join(arguments)) is None
    return section == "ifdefine"


def always_applies(section: str, arguments: Sequence[str], *, has_all_modules: bool) -> bool:
    """Whether a section applies to every GET request on Apache 2.4, if no parameter is defined."""
    if section in ("limit", "limitexcept"):
        return ("GET" in arguments) == (section == "limit")
    condition = "".join(arguments)
    if section == "ifversion" and (test := _VERSION_TEST.fullmatch(condition)):
        is_later = tuple(map(int, test[3].split("."))) < _VERSION
        return ((">" if is_later else "<") in test[2]) != bool(test[1])
    if section == "ifmodule":
        is_loaded = has_all_modules or not depends_on_server(section, arguments)
        return is_loaded != condition.startswith("!")
    return section == "ifdefine" and condition.startswith("!")
