"""The TLS details in a PROXY protocol version 2 header, as a raw backend and HAProxy read them."""

from dataclasses import replace
from pathlib import Path

import pytest

from harness.daemons.daemon import free_ports
from harness.daemons.tcp_servers import background, wait_for_port
from harness.needs import program
from harness.wire.proxy import LISTENER, Connection, Origin, Proxy, response
from harness.wire.tcp import TCP, receive, tcp_proxy
from harness.wire.tls import CLIENT, GET, PEM_FILES, REQUIRE, ask, connected, trusting_context
from lb.model import Endpoint, Listener, Upstream
from lb.net.proxy_protocol import ProxyAddresses, TlsDetails, encode_proxy_header

V2 = Upstream("app", proxy_protocol="v2")
AUTHORITY, SSL, VERSION, COMMON_NAME, CIPHER = 0x02, 0x20, 0x21, 0x22, 0x23
PEERS = ProxyAddresses(("192.0.2.1", 1), ("192.0.2.2", 2))


def tlvs(data: bytes) -> dict[int, bytes]:
    found = {}
    while data:
        end = 3 + int.from_bytes(data[1:3], "big")
        found[data[0]], data = data[3:end], data[end:]
    return found


def recording_origin(seen: list[dict[int, bytes]]) -> Origin:
    def script(connection: Connection, number: int) -> None:
        fixed = receive(connection.sock, 16)
        seen.append(tlvs(receive(connection.sock, int.from_bytes(fixed[14:], "big"))[12:]))
        connection.request()
        connection.send(response())

    return Origin(script)


@pytest.mark.parametrize("listener", [TCP, LISTENER], ids=["tcp", "https"])
@pytest.mark.parametrize("has_certificate", [False, True])
def test_backend_learns_the_tls_details(listener: Listener, has_certificate: bool) -> None:
    seen: list[dict[int, bytes]] = []
    listener = replace(listener, tls=replace(REQUIRE, client_auth="request"))
    context = trusting_context(CLIENT if has_certificate else None)
    with (
        recording_origin(seen) as origin,
        Proxy([origin], listener=listener, upstream=V2, material=PEM_FILES) as proxy,
    ):
        with connected(proxy, context=context) as sock:
            ask(sock)
            cipher, session = sock.cipher(), sock.session
        with connected(proxy, context=context, session=session) as sock:
            ask(sock)
            assert sock.session_reused
    assert cipher is not None
    details = {VERSION: b"TLSv1.3", CIPHER: cipher[0].encode()}
    starts = [b"\x01\0\0\0\x01"] * 2
    if has_certificate:
        details[COMMON_NAME] = 'me, "I" é'.encode()
        starts = [b"\x07\0\0\0\0", b"\x05\0\0\0\0"]
    assert [(each[SSL][:5], tlvs(each[SSL][5:])) for each in seen] == [(start, details) for start in starts]


def test_plain_connection_has_no_tlvs() -> None:
    seen: list[dict[int, bytes]] = []
    with recording_origin(seen) as origin, tcp_proxy(origin, upstream=V2) as proxy:
        proxy.talk(GET)
    assert seen == [{}]


@pytest.mark.parametrize("name", ["admin\0.example", "a" * 257, "\udc80"], ids=["nul", "long", "surrogate"])
def test_name_that_a_receiver_could_misread_is_left_out(name: str) -> None:
    header = encode_proxy_header("v2", PEERS, TlsDetails(common_name=name, verified=True))
    assert tlvs(header[28:]) == {SSL: b"\x07\0\0\0\0"}


def test_haproxy_reads_the_header(tmp_path: Path) -> None:
    [port] = free_ports(1)
    config = tmp_path / "haproxy.cfg"
    config.write_text(
        f"frontend receiver\n mode http\n timeout client 30s\n bind 127.0.0.1:{port} accept-proxy\n"
        ' http-request return status 200 content-type text/plain lf-string "%[src_port] %[fc_pp_authority]"\n'
    )
    backend = Endpoint("haproxy", f"127.0.0.1:{port}")
    with background([program("haproxy"), "-db", "-f", str(config)], tmp_path / "haproxy.log"):
        wait_for_port(port)
        with (
            tcp_proxy(backend, listener=replace(TCP, tls=REQUIRE), upstream=V2) as proxy,
            connected(proxy, context=trusting_context(CLIENT)) as sock,
        ):
            assert ask(sock)[1] == b"%d a.example" % sock.getsockname()[1]
