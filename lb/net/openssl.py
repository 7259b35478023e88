"""Access through ctypes to the settings of an OpenSSL context that the ssl module does not offer."""

from __future__ import annotations

import _ssl
import ssl
import sys
from collections.abc import Callable
from functools import cache
from typing import Final

# The last version whose SSLContext object is known to start with its SSL_CTX pointer. In a version
# with another layout, using that field as a pointer could crash the process.
PYTHON_VERSION_MAX: Final = (3, 14)
UNAVAILABLE: Final = (AttributeError, OSError, NotImplementedError)

# Takes a command of `SSL_CTX_ctrl` and its value, and returns whether OpenSSL accepted the value.
ContextControl = Callable[[ssl.SSLContext, int, bytes], bool]


@cache
def load_context_control() -> ContextControl:
    """Find and test OpenSSL's `SSL_CTX_ctrl`. Raise one of `UNAVAILABLE` if it cannot be used."""
    import ctypes  # noqa: PLC0415  # Only servers need it.

    if sys.implementation.name != "cpython" or sys.version_info[:2] > PYTHON_VERSION_MAX:
        raise NotImplementedError("its version is not supported")
    # The lookup includes the module's dependencies. If it is built in, None means the executable.
    library = ctypes.PyDLL(getattr(_ssl, "__file__", None))
    library.OpenSSL_version_num.restype = ctypes.c_ulong
    if library.OpenSSL_version_num() != ssl.OPENSSL_VERSION_NUMBER:
        raise NotImplementedError("the ssl module uses another copy of OpenSSL")
    control, count_tickets = library.SSL_CTX_ctrl, library.SSL_CTX_get_num_tickets
    control.argtypes = ctypes.c_void_p, ctypes.c_int, ctypes.c_long, ctypes.c_char_p
    control.restype = ctypes.c_long
    count_tickets.argtypes, count_tickets.restype = (ctypes.c_void_p,), ctypes.c_size_t

    def pointer_of(context: ssl.SSLContext) -> ctypes.c_void_p:
        return ctypes.c_void_p.from_address(id(context) + object.__basicsize__)

    # Before anything is written through the pointer, check that it leads to this context.
    probe = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    probe.num_tickets = 0x5EED
    if count_tickets(pointer_of(probe)) != probe.num_tickets:
        raise NotImplementedError("its SSLContext objects have an unknown layout")
    return lambda context, command, value: bool(control(pointer_of(context), command, len(value), value) == 1)
