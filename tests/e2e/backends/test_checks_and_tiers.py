"""Health checks and `failover` from the config to the wire, with TLS backends and with a frozen one."""

import threading
from contextlib import closing
from pathlib import Path

import pytest

from e2e.conftest import Make, config_of
from harness.daemons.daemon import Backend, Daemon, connection_to, until
from harness.wire.proxy import DEADLINE_S, Connection, Origin, response, response_script
from harness.wire.tls import CA, OTHER_CA, tls_origin
from http2.harness import h2_script, send_ok

CHECK = 'path = "/healthz", interval = "100ms", rise = 1, fall = 1'
EVENT = b'{"type":"ADDED"}\n'


def trust(directory: Path) -> str:
    CA.cert_pem.write_to_path(directory / "ca.pem")
    return f'tls.ca = "{directory}/ca.pem"\n'


def health_of(one: Daemon, upstream: str = "app") -> str:
    return one.admin(f"/v1/upstreams/{upstream}").json()["backends"][0]["health"]


def speak_negotiated_protocol(connection: Connection, number: int) -> None:
    """A script for a TLS backend that responds with the name of the protocol."""
    if connection.sock.selected_alpn_protocol() == "h2":
        h2_script(lambda h2, event, _: send_ok(h2, event, b"h2"))(connection, number)
    else:
        response_script(response(b"http/1.1"))(connection, number)


@pytest.mark.parametrize(("traffic", "check"), [("h2", "http/1.1"), ("http/1.1", "h2")])
def test_a_check_negotiates_its_own_protocol_over_tls(
    daemon: Make, tmp_path: Path, traffic: str, check: str
) -> None:
    with tls_origin(speak_negotiated_protocol, alpn=["h2", "http/1.1"]) as origin:
        text = (
            '[listener.web]\naddress = "127.0.0.1:{port}"\n'
            f'[upstream.app]\nbackends = "https://{origin.address}"\nprotocol = "{traffic}"\n'
            f'{trust(tmp_path)}health = {{ {CHECK}, protocol = "{check}", body = "{check}" }}\n'
        )
        one = daemon(text, workers=1).start()

        until(lambda: health_of(one) == "healthy", one.log)
        assert one.ask().text == traffic


@pytest.mark.parametrize("is_trusted", [True, False])
def test_a_standby_is_reached_with_its_own_tls_settings(
    daemon: Make, tmp_path: Path, is_trusted: bool
) -> None:
    certificate = (CA if is_trusted else OTHER_CA).issue_cert("standby.example")
    with (
        closing(Backend("main")) as main,
        tls_origin(response_script(response(b"standby")), certificate) as standby,
    ):
        text = (
            '[listener.web]\naddress = "127.0.0.1:{port}"\n'
            f'[site.shop]\nhost = "*"\ntls = false\nbackends = "{main.address}"\nfailover = "standby"\n'
            f'[upstream.standby]\nbackends = "https://{standby.address}"\n{trust(tmp_path)}'
            'tls.server_name = "standby.example"\n'
        )
        one = daemon(text, workers=1).start()
        main.stop_listening()

        answer = one.ask()

        assert (answer.status, answer.text == "standby") == ((200, True) if is_trusted else (502, False))
        assert len(standby.requests) == is_trusted


def test_a_watch_ends_once_the_checks_get_no_answer(daemon: Make) -> None:
    is_frozen = threading.Event()

    def script(connection: Connection, number: int) -> None:
        while (request := connection.request()) is not None:
            if b"?watch=1" in request:
                connection.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
                connection.send(b"%x\r\n%b\r\n" % (len(EVENT), EVENT))
            elif not is_frozen.is_set():
                connection.send(response())

    with Origin(script) as origin:
        health = f'health = {{ {CHECK}, timeout = "1s", close_streams = true }}'
        one = daemon(config_of([origin], health), workers=1).start()
        until(lambda: health_of(one) == "healthy", one.log)
        with closing(connection_to(one.port, DEADLINE_S)) as client:
            client.request("GET", "/api/v1/pods?watch=1")
            with client.getresponse() as watch:
                assert watch.readline() == EVENT

                is_frozen.set()

                with pytest.raises(ConnectionResetError):
                    watch.read()
        until(lambda: 'outcome="backend_unhealthy"' in one.admin("/metrics").text, "the outcome")
