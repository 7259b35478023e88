"""
What a caller without a token may put in a rollout, a backend or a backup.

Any local program can reach an admin API on loopback, so such a rollout must be self-contained: it
may not make the daemon read a file or an environment variable, load code, open a Unix socket,
relay TCP connections, run FastCGI scripts, or send commands in a health check.
The rule covers every use, not only serving, because error messages, TLS handshakes and requests
to backends also disclose what the daemon has read. The check needs only the text of the rollout.
A backend that such a caller adds or restores follows the same rule as one in its rollout.
"""

from collections.abc import Iterator
from typing import Any, Final

from lb.config.sections.plugin_sections import INTERNAL_PREFIX
from lb.config.source.environment import has_variables
from lb.config.source.toml_positions import PATH_PARTS_MAX, Path
from lb.config.validation.validate import is_file_setting, is_plugin_file_setting
from lb.model import FASTCGI

# The sections whose keys the rules below understand. Any other section requires a token.
_CHECKED_SECTIONS: Final = (
    "serial",
    "zones",
    "acme",
    "plugins",
    "cache",
    "site",
    "site_defaults",
    "listener",
    "route",
    "upstream",
    "upstream_defaults",
)
# Keys that reach outside the text although their type is not a file name.
_PRIVILEGED: Final[dict[Path, str]] = {
    ("plugins", "enable"): "loads installed code",
    # The ACME account key is derived from the cluster secret, so a CA could test guesses at it.
    ("acme", "directory"): "chooses the CA that sees the ACME account key",
    # A sender who knows the account key can obtain certificates for the names that Accord has validated.
    ("acme", "secret"): "chooses the ACME account key",
}
# The keys that can enable TCP proxying, without the table's name, and the values that leave it off.
_TCP_KEYS: Final[dict[Path, tuple[object, ...]]] = {
    ("listener", "protocol"): ("http",),
    ("route", "passthrough"): (False, "false"),
}
# The keys with which a health check could change a server, and the values with which it cannot.
_HARMLESS_CHECK_VALUES: Final[dict[Path, tuple[object, ...]]] = {
    ("health", "send"): (),
    ("health", "method"): ("GET", "HEAD", "OPTIONS"),
}


def find_settings_requiring_token(value: Any, path: Path = ()) -> Iterator[str]:
    """
    Yield a phrase such as "route.a.files names a file" for each setting that needs a token.

    `value` is the parsed TOML of a rollout, before variables are replaced. It need not be valid.
    """
    if reason := _reason_token_is_required(value, path):
        yield f"{'.'.join(map(str, path))} {reason}"
    elif isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from find_settings_requiring_token(inner, (*path, key))


def reason_address_requires_token(address: str) -> str:
    """Return a phrase such as "names a Unix socket" if only a caller with a token may use an address."""
    # The socket's file mode admits the daemon, but may not admit the caller.
    return "names a Unix socket" if "unix:/" in address else ""


def _reason_token_is_required(value: Any, path: Path) -> str:
    if len(path) > PATH_PARTS_MAX:
        return "is nested too deeply"
    if len(path) == 1 and path[0] not in _CHECKED_SECTIONS:
        return "is not a section that every caller may set"
    if path and str(path[-1]).startswith(INTERNAL_PREFIX):
        return "is an internal key"
    if path in _PRIVILEGED and value != []:
        return _PRIVILEGED[path]
    # Unlike a forwarded request, a relayed connection looks to a backend as if it came from the member
    # itself. It would give remote clients the trust that admin APIs and databases grant to local ones.
    if value not in _TCP_KEYS.get(path[:1] + path[2:], (value,)):
        return "relays TCP connections, whose clients look local to a backend"
    return _reason_string_requires_token(value, path) if isinstance(value, str) and value else ""


def _reason_string_requires_token(text: str, path: Path) -> str:
    if text not in _HARMLESS_CHECK_VALUES.get(path[-2:], (text,)):
        return "lets a health check send commands, which look local to a backend"
    if path[-1] == "protocol" and text == FASTCGI:
        return "runs scripts, and a FastCGI backend trusts every client to choose them"
    if has_variables(text):
        return "uses an environment variable"
    if is_file_setting(path) or is_plugin_file_setting(path, served=True):
        return "names a file or directory"
    return reason_address_requires_token(text)
