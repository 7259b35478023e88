"""Helpers for the plugins that authenticate clients."""

# Compiled: it runs for requests with a login.

import json
from typing import TYPE_CHECKING, Final

from lb.http.headers import Headers, is_valid_header

if TYPE_CHECKING:
    from lb.net.cidr import Networks
    from lb.plugin.api import Request

CLAIM_CHARS_MAX: Final = 16 * 1024  # For a claim that is forwarded in a header, such as 400 group IDs.


def claim_as_field(value: object) -> str | None:
    """Format a token claim as a header value, or return None for None. May raise ValueError."""
    if value is None:
        return None
    if isinstance(value, list) and all(_is_unpadded_text(each) and "," not in each for each in value):
        text = ",".join(value)
    elif _is_unpadded_text(value):
        text = str(value)
    else:
        text = json.dumps(value, separators=(",", ":"))
    text = text.encode("utf-8", "replace").decode("latin-1")
    if not is_valid_header("x", text) or len(text) > CLAIM_CHARS_MAX:
        raise ValueError(
            "a token claim cannot be passed to the backend in a header: its value is too long or "
            "has a forbidden character"
        )
    return text


def _is_unpadded_text(value: object) -> bool:
    """Whether a value is a string without the outer whitespace that backends discard (RFC 9110 5.5)."""
    return isinstance(value, str) and value == value.strip(" \t")


def is_exempt(req: Request, exempt: Networks) -> bool:
    """Whether a client need not log in: it is in `exempt`, and no access rule needs its identity."""
    return req.is_client_in(exempt) and not req.access_rules


def is_navigation(req: Request) -> bool:
    """Whether this is a browser navigation, the only request that can be redirected to log in."""
    mode = req.headers.get("sec-fetch-mode")
    if req.method not in ("GET", "HEAD") or req.wants_upgrade:
        return False
    return mode == "navigate" if mode else "text/html" in (req.headers.get("accept") or "")


def set_or_remove(headers: Headers, name: str, value: str | None) -> None:
    """Set a header, or remove it if `value` is None, so that a client's value never remains."""
    if value is None:
        headers.remove(name)
    else:
        headers.set(name, value)
