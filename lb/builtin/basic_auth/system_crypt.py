"""Verifies `$1$`, `$5$` and `$6$` password hashes with the system's libcrypt, as nginx does."""

# Not compiled: a hash function takes most of its time.

import ctypes
from contextlib import suppress
from functools import cache
from hmac import compare_digest
from typing import Any, Final

_LIBRARIES: Final = ("libcrypt.so.1", "libcrypt.so.2", None)  # musl has the function in its C library.
_STATE_BYTES: Final = 256 * 1024  # `struct crypt_data` has 32 KiB in libxcrypt, and 129 KiB in old glibc.


def matches(hash_: str, password: bytes) -> bool:
    """Whether `password` matches the hash. This call blocks, but releases the GIL."""
    return compare_digest(_crypt(password, hash_), hash_.encode())


@cache
def supports(prefix: str) -> bool:
    """Whether the system has the method with this prefix, such as `$6$`. It may have been disabled."""
    return _crypt(b"", f"{prefix}salt$").startswith(prefix.encode())


def _crypt(password: bytes, setting: str) -> bytes:
    function = _find_function()
    state = ctypes.create_string_buffer(_STATE_BYTES)  # The result points into it.
    return (function and function(password, setting.encode(), state)) or b""


@cache
def _find_function() -> Any:
    for name in _LIBRARIES:
        with suppress(OSError, AttributeError):
            function = ctypes.CDLL(name).crypt_r
            function.argtypes = ctypes.c_char_p, ctypes.c_char_p, ctypes.c_void_p
            function.restype = ctypes.c_char_p
            return function
    return None
