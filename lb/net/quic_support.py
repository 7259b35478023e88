"""Tells whether this installation has the optional binding that HTTP/3 needs."""

from __future__ import annotations

from importlib import import_module
from typing import Final

HOW_TO_GET_HTTP3: Final = (
    "use the standalone bundle, the container image or the Debian 13 package, or run"
    " `ACCORD_HTTP3=1 pipx install --force .` in Accord's source directory"
    " (see docs/tutorials/installation.md)"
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
