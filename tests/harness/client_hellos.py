"""TLS ClientHello messages for tests: real ones from OpenSSL, and hand-built ones."""

import ssl
from contextlib import suppress


def openssl_hello(name: str | None, version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3) -> bytes:
    """Return the first bytes that Python's TLS client sends for a server name."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.maximum_version = False, version
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=name).do_handshake()
    return outgoing.read()


def vector(data: bytes, length_bytes: int = 2) -> bytes:
    """Prefix data with its length."""
    return len(data).to_bytes(length_bytes, "big") + data


def extension(kind: int, data: bytes) -> bytes:
    return kind.to_bytes(2, "big") + vector(data)


def server_name(*names: bytes) -> bytes:
    """Build a server_name extension."""
    return extension(0, vector(b"".join(b"\0" + vector(name) for name in names)))


def hello_message(extensions: bytes | None) -> bytes:
    """Build a ClientHello handshake message. With None, it has no list of extensions."""
    body = b"\3\3" + bytes(32) + vector(bytes(32), 1) + vector(b"\x13\x01") + vector(b"\0", 1)
    return b"\1" + vector(body if extensions is None else body + vector(extensions), 3)


def in_records(message: bytes, size: int = 16 * 1024) -> bytes:
    """Split a handshake message into TLS records of at most `size` bytes."""
    return b"".join(b"\x16\3\1" + vector(message[at : at + size]) for at in range(0, len(message), size))
