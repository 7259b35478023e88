"""The ClientHello parser: real and hand-built messages, and fuzzing against OpenSSL."""

import os
import ssl
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.client_hellos import extension, hello_message, in_records, openssl_hello, server_name, vector
from lb.net.client_hello import HELLO_BYTES_MAX, ClientHelloError, ClientHelloReader, ClientHelloTooLargeError

FUZZ = settings(max_examples=int(os.environ.get("HELLO_EXAMPLES", "200")))
NAME = server_name(b"a.example")
REAL = openssl_hello("db.example.com")


def read(data: bytes, piece: int = 1 << 20) -> str | None:
    """Feed `data` in pieces, and return the first result."""
    reader = ClientHelloReader()
    for at in range(0, len(data), piece):
        if (name := reader.feed(data[at : at + piece])) is not None:
            assert reader.data == data[: at + piece]
            return name
    return None


def name_seen_by_openssl(data: bytes) -> str | None:
    """Return the name with which OpenSSL would select a certificate, or None if it does not get so far."""
    seen: list[str] = []
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.sni_callback = lambda _, name, __: seen.append(name or "")
    incoming = ssl.MemoryBIO()
    incoming.write(data)
    with suppress(ssl.SSLError):
        context.wrap_bio(incoming, ssl.MemoryBIO(), server_side=True).do_handshake()
    return seen[0].lower().removesuffix(".") if seen else None


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize(("sent", "name"), [("DB.Example.com.", "db.example.com"), (None, "")])
def test_name_is_read_from_a_real_hello(version: ssl.TLSVersion, sent: str | None, name: str) -> None:
    hello = openssl_hello(sent, version)

    assert read(hello) == read(hello, 1) == name
    assert read(hello[:-1]) is None


@pytest.mark.parametrize(
    ("extensions", "name"),
    [
        (None, ""),
        (b"", ""),
        (server_name(b"192.0.2.1"), "192.0.2.1"),
        (extension(51, bytes(9000)) + extension(0xFE0D, NAME) + server_name(b"last"), "last"),
    ],
    ids=["no list", "empty list", "address", "after large extensions"],
)
def test_unusual_hellos_are_accepted(extensions: bytes | None, name: str) -> None:
    assert read(in_records(hello_message(extensions))) == name


def test_data_after_the_hello_is_kept() -> None:
    assert read(REAL + b"\x17\3\3" + vector(b"early data")) == "db.example.com"


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"GET / HTTP/1.1\r\n", "other than a TLS handshake"),
        (in_records(hello_message(NAME)[:9]) + b"\x17\3\3\0\1", "other than a TLS handshake"),
        (b"\x16\3\1\0\0", "empty TLS record"),
        (in_records(b"\2\0\0\0"), "not a ClientHello"),
        (in_records(b"\1\0\0\2\3\3"), "truncated"),
        (in_records(hello_message(NAME + b"\0")), "truncated"),
        (in_records(b"\1" + vector(hello_message(NAME)[4:] + b"x", 3)), "after its extensions"),
        (in_records(hello_message(NAME + server_name(b"b"))), "more than one server name"),
        (in_records(hello_message(server_name(b"a", b"b"))), "invalid server name"),
        (in_records(hello_message(server_name(b""))), "invalid server name"),
        (in_records(hello_message(server_name(b"a\0b"))), "invalid server name"),
        (in_records(hello_message(server_name(b"a\nb"))), "invalid server name"),
        (in_records(hello_message(server_name(b"a" * 256))), "invalid server name"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_malformed_hellos_are_rejected(data: bytes, reason: str) -> None:
    with pytest.raises(ClientHelloError, match=reason):
        read(data)


@pytest.mark.parametrize(
    "data",
    [b"\x16\3\1\xff\xff", in_records(b"\1\1\0\0"), in_records(hello_message(extension(21, bytes(4000))), 1)],
    ids=["record", "message", "record headers"],
)
def test_oversized_hellos_are_rejected_before_they_are_complete(data: bytes) -> None:
    with pytest.raises(ClientHelloTooLargeError):
        read(data[: HELLO_BYTES_MAX + 5], 100)


@FUZZ
@given(
    st.lists(st.sampled_from(["a", "db-1", "_x", "y" * 63]), min_size=1, max_size=3).map(".".join),
    st.lists(st.builds(extension, st.integers(1, 0xFFFF), st.binary(max_size=200)), max_size=6),
    st.integers(0, 6),
    st.integers(1, 600),
    st.integers(1, 1500),
)
def test_any_split_into_records_and_segments_gives_the_same_name(
    name: str, extensions: list[bytes], position: int, record_size: int, segment_size: int
) -> None:
    extensions.insert(position, server_name(name.encode()))

    assert read(in_records(hello_message(b"".join(extensions)), record_size), segment_size) == name


@FUZZ
@given(
    st.lists(st.tuples(st.integers(0, len(REAL) - 1), st.integers(0, 2), st.binary(max_size=2)), max_size=4),
    st.integers(1, 600),
)
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # Non-ASCII names.
def test_mutated_hellos_are_rejected_or_read_as_openssl_reads_them(
    edits: list[tuple[int, int, bytes]], segment_size: int
) -> None:
    """Otherwise a client could select a route by one name, and the backend's site by another."""
    data = REAL
    for at, removed, inserted in edits:
        data = data[:at] + inserted + data[at + removed :]
    try:
        name = read(data, segment_size)
    except ClientHelloError:
        return

    assert name_seen_by_openssl(data) in (name, None)


@FUZZ
@given(st.binary(max_size=120))
def test_arbitrary_fields_raise_no_other_error(data: bytes) -> None:
    for message in (b"\1" + vector(data, 3), hello_message(data), hello_message(extension(0, data))):
        with suppress(ClientHelloError):
            assert isinstance(read(in_records(message)), str)


def test_openssl_reports_the_name_of_the_unchanged_hello() -> None:
    assert name_seen_by_openssl(REAL) == "db.example.com"
