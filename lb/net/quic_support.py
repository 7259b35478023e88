"""Tells whether this installation has the optional binding that HTTP/3 needs."""

from importlib import import_module
from typing import Final

_GET_GNUTLS: Final = "install GnuTLS 3.7.2 or newer (libgnutls30 on Debian and Ubuntu, gnutls on RHEL)"
_GET_BINDING: Final = (
    "use the standalone bundle, the container image or the Debian 13 package, or run"
    " `ACCORD_HTTP3=1 pipx install --force --python python3.14 .` in Accord's source directory"
    " (see docs/reference/installation.md#include-http3)"
)


def missing_http3_reason() -> str:
    """Return why HTTP/3 is unavailable, or "" if it is available."""
    try:
        import_module("lb.net.quic")
    except ModuleNotFoundError:
        return "this installation was built without HTTP/3"
    except ImportError as error:
        return f"the libraries for HTTP/3 cannot be loaded: {error}"
    return ""


def how_to_get_http3(reason: str) -> str:
    """Return the remedy for a result of `missing_http3_reason`."""
    return _GET_GNUTLS if "libgnutls.so" in reason else _GET_BINDING


def http3_library_versions() -> dict[str, str]:
    """Return the versions of the libraries for HTTP/3 by name, or nothing if it is unavailable."""
    if missing_http3_reason():
        return {}
    from lb.net.quic import library_versions  # noqa: PLC0415  # The binding is optional.

    return library_versions()
