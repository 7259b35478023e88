"""Validates the lower-case header names that a listener accepts from trusted proxies."""

from typing import Final

from lb.config.values.value_errors import value_error
from lb.http.header_policy import DROPPED_FROM_REQUEST, HOP_BY_HOP, punctuation_to_dashes
from lb.http.headers import FRAMING_HEADERS

_CLIENTS_OWN: Final = FRAMING_HEADERS | {"authorization", "cookie"} | {each.decode() for each in HOP_BY_HOP}
# Accord generates these, and can take their values from a trusted proxy.
_REGENERATED: Final = frozenset({"x-forwarded-host", "x-request-id"})


def check_source_header(key: str, name: str | None) -> None:
    """Raise a validation error if the setting `key` cannot read an address or a scheme from a header."""
    if name is None:
        return
    _check_name(key, name)
    if name == "forwarded":
        raise value_error(
            "Accord does not read the Forwarded header",
            f"remove {key}, and make the proxy send X-Forwarded-For and X-Forwarded-Proto",
            at=(key,),
        )


def check_trusted_header(name: str, *, sets_client_cert: bool) -> None:
    """Raise a validation error if listing a header in `trusted_headers` would not forward it."""
    _check_name("trusted_headers", name)
    if name.encode() in DROPPED_FROM_REQUEST and name not in _REGENERATED:
        raise value_error(
            f"Accord never forwards the {name} header that it receives",
            "remove it; to read the client's address or scheme from a header, set client_ip_header or"
            " scheme_header",
            at=("trusted_headers",),
        )
    if sets_client_cert and name in ("client-cert", "client-cert-chain"):
        raise value_error(
            f"Accord does not forward {name} on a listener that sets Client-Cert itself",
            "remove it, or set pass_client_cert = false",
            at=("trusted_headers",),
        )


def _check_name(key: str, name: str) -> None:
    if name in _CLIENTS_OWN:
        raise value_error(
            f"{name} is a standard header of clients, so it cannot be reserved for trusted proxies",
            "name a header that only the proxy sets",
            at=(key,),
        )
    dashed = punctuation_to_dashes(name.encode()).decode()
    if name != dashed:
        raise value_error(
            f"many applications cannot tell {name} from {dashed}, so a client could forge it",
            f'make the proxy send "{dashed}", and write that name',
            at=(key,),
        )
