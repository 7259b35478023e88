"""Access through ctypes to the settings of an OpenSSL context that the ssl module does not offer."""

import _ssl
import ssl
import sys
from collections.abc import Callable
from functools import cache
from typing import Any, Final

# The last version whose SSLContext object is known to start with its SSL_CTX pointer. In a version
# with another layout, using that field as a pointer could crash the process.
PYTHON_VERSION_MAX: Final = (3, 15)
UNAVAILABLE: Final = (AttributeError, OSError, NotImplementedError)
# Java refuses a handshake message over 32 KiB, and TLS itself cannot carry 64 KiB of names.
CA_NAMES_BYTES_MAX: Final = 30_000

# Takes a command of `SSL_CTX_ctrl` and its value, and returns whether OpenSSL accepted the value.
ContextControl = Callable[[ssl.SSLContext, int, bytes], bool]


def _load_library() -> tuple[Any, Callable[[ssl.SSLContext], object]]:
    """Return OpenSSL, and a function that gives a context's SSL_CTX pointer. Raise one of `UNAVAILABLE`."""
    import ctypes  # noqa: PLC0415  # Only TLS needs it.

    if sys.implementation.name != "cpython" or sys.version_info[:2] > PYTHON_VERSION_MAX:
        raise NotImplementedError("its version is not supported")
    # The lookup includes the module's dependencies. If it is built in, None means the executable.
    library = ctypes.PyDLL(getattr(_ssl, "__file__", None))
    library.OpenSSL_version_num.restype = ctypes.c_ulong
    if library.OpenSSL_version_num() != ssl.OPENSSL_VERSION_NUMBER:
        raise NotImplementedError("the ssl module uses another copy of OpenSSL")
    count_tickets = library.SSL_CTX_get_num_tickets
    count_tickets.argtypes, count_tickets.restype = (ctypes.c_void_p,), ctypes.c_size_t

    def pointer_of(context: ssl.SSLContext) -> ctypes.c_void_p:
        return ctypes.c_void_p.from_address(id(context) + object.__basicsize__)

    # Before anything is written through the pointer, check that it leads to this context.
    probe = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    probe.num_tickets = 0x5EED
    if count_tickets(pointer_of(probe)) != probe.num_tickets:
        raise NotImplementedError("its SSLContext objects have an unknown layout")
    return library, pointer_of


@cache
def load_context_control() -> ContextControl:
    """Find and test OpenSSL's `SSL_CTX_ctrl`. Raise one of `UNAVAILABLE` if it cannot be used."""
    import ctypes  # noqa: PLC0415

    library, pointer_of = _load_library()
    control = library.SSL_CTX_ctrl
    control.argtypes = ctypes.c_void_p, ctypes.c_int, ctypes.c_long, ctypes.c_char_p
    control.restype = ctypes.c_long
    return lambda context, command, value: bool(control(pointer_of(context), command, len(value), value) == 1)


@cache
def load_system_configurer() -> Callable[[ssl.SSLContext], None]:
    """
    Return a function that applies the `system_default` section of openssl.cnf to a context, if there is one.

    Raise one of `UNAVAILABLE` if OpenSSL cannot be used.
    """
    from ctypes import c_char_p, c_void_p  # noqa: PLC0415

    library, pointer_of = _load_library()
    apply_section, clear_errors = library.SSL_CTX_config, library.ERR_clear_error
    apply_section.argtypes = c_void_p, c_char_p

    def configure(context: ssl.SSLContext) -> None:
        apply_section(pointer_of(context), b"system_default")
        clear_errors()  # The error for a missing section would be taken for one of the next TLS operation.

    return configure


@cache
def load_ca_announcer() -> Callable[[ssl.SSLContext], None]:
    """
    Return a function that makes a server name its trusted CAs when it requests a client certificate.

    If the names exceed `CA_NAMES_BYTES_MAX`, it names none, because a client may withhold a certificate
    whose CA is missing from the list. Raise one of `UNAVAILABLE` if OpenSSL cannot be used.
    """
    from ctypes import c_int, c_void_p  # noqa: PLC0415

    library, pointer_of = _load_library()

    def declare(name: str, result: type, *arguments: type) -> Any:
        function = getattr(library, name)
        function.restype, function.argtypes = result, arguments
        return function

    # The context owns everything that these functions return.
    store_of = declare("SSL_CTX_get_cert_store", c_void_p, c_void_p)
    entries_of = declare("X509_STORE_get0_objects", c_void_p, c_void_p)
    count = declare("OPENSSL_sk_num", c_int, c_void_p)
    entry_at = declare("OPENSSL_sk_value", c_void_p, c_void_p, c_int)
    certificate_of = declare("X509_OBJECT_get0_X509", c_void_p, c_void_p)
    subject_of = declare("X509_get_subject_name", c_void_p, c_void_p)
    encoded_length = declare("i2d_X509_NAME", c_int, c_void_p, c_void_p)
    add_name = declare("SSL_CTX_add_client_CA", c_int, c_void_p, c_void_p)

    def announce(context: ssl.SSLContext) -> None:
        entries = entries_of(store_of(pointer_of(context)))
        cas = [ca for index in range(count(entries)) if (ca := certificate_of(entry_at(entries, index)))]
        if sum(2 + encoded_length(subject_of(ca), None) for ca in cas) > CA_NAMES_BYTES_MAX:
            return
        if not all(add_name(pointer_of(context), ca) for ca in cas):
            raise ssl.SSLError("OpenSSL has no memory for the names of the client CAs")

    return announce
