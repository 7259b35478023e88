"""Discovered backends in a real instance: TLS, Kubernetes ports, and the reasons in `lb status`."""

import json
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
import trustme

from e2e.conftest import Make
from harness.daemons.daemon import Daemon, until
from harness.dns_server import DnsServer

CA = trustme.CA()
Serve = Callable[..., int]


@pytest.fixture
def serve() -> Iterator[Serve]:
    """Return a function that serves the JSON of `answer(path)`, optionally over TLS, and returns the port."""
    stopping = threading.Event()
    with ExitStack() as stack:

        def start(respond: Callable[[str], object], context: ssl.SSLContext | None = None) -> int:
            class Handler(BaseHTTPRequestHandler):
                def handle(self) -> None:
                    with suppress(OSError):
                        if context is None:
                            super().handle()
                            return
                        # TLS uses a duplicate, so that no reset overtakes the alert of a failed handshake.
                        with suppress(ssl.SSLError), context.wrap_socket(self.request.dup(), True) as sock:
                            PlainHandler(sock, self.client_address, self.server)
                        while self.request.recv(65536):
                            pass

                def do_GET(self) -> None:
                    if "watch=" in self.path:
                        stopping.wait()
                        return
                    body = json.dumps(respond(self.path)).encode()
                    self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))

            class PlainHandler(Handler):
                handle = BaseHTTPRequestHandler.handle

            server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
            threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
            stack.callback(server.shutdown)
            return server.server_port

        yield start
        stopping.set()


def server_context(name: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    CA.issue_cert(name).configure_cert(context)
    return context


def kubernetes_config(serve: Serve, pod_port: int) -> str:
    """Serve an API with the Service shop/web, whose port `storefront` (80) leads to `pod_port`."""
    item = {
        "metadata": {"name": "web-1"},
        "addressType": "IPv4",
        "ports": [{"name": "storefront", "port": pod_port}],
        "endpoints": [
            {"addresses": ["127.0.0.1"]},
            {"addresses": ["127.0.0.9"], "conditions": {"ready": False}},
        ],
    }
    service = {"spec": {"ports": [{"name": "storefront", "port": 80}]}}
    slices = {"metadata": {"resourceVersion": "1"}, "items": [item]}
    port = serve(lambda path: service if path.endswith("/services/web") else slices)
    return f'[kubernetes]\nserver = "http://127.0.0.1:{port}"\n'


def config_of(**upstreams: str) -> str:
    """Return a config that routes /NAME to each upstream."""
    return '[listener.web]\naddress = "127.0.0.1:{port}"\n' + "".join(
        f'[route.{name}]\npath = "/{name}"\nupstream = "{name}"\n[upstream.{name}]\n{settings}\n'
        for name, settings in upstreams.items()
    )


def backend_of(one: Daemon, upstream: str) -> Any:
    return one.admin(f"/v1/upstreams/{upstream}").json()["backends"][0]


def wait_for_reason(one: Daemon, upstream: str, reason: str) -> None:
    until(lambda: reason in backend_of(one, upstream)["reason"], lambda: str(backend_of(one, upstream)))


def test_kubernetes_ports_work_or_are_explained(serve: Serve, daemon: Make) -> None:
    port = serve(lambda path: "pod")
    ports = {"name": ":storefront", "service": ":80", "pod": f":{port}", "only": "", "wrong": ":http"}
    upstreams = {name: f'backends = ["kubernetes://shop/web{each}"]' for name, each in ports.items()}
    one = daemon(config_of(**upstreams) + kubernetes_config(serve, port), workers=1).start()

    for name in ("name", "service", "pod", "only"):
        until(lambda name=name: one.ask(f"/{name}").status == 200, name)  # type: ignore[misc]
    wait_for_reason(one, "name", f"not used: 127.0.0.9:{port} (not ready)")
    wait_for_reason(one, "wrong", f"""no TCP port "http"; the pods' ports: storefront:{port}""")
    assert one.ask("/wrong").status == 503
    assert one.log().count("are not used") == 1, "only the wrong port deserves a warning"


def test_tls_to_discovered_endpoints_verifies_the_service_name(
    serve: Serve, daemon: Make, tmp_path: Path
) -> None:
    CA.cert_pem.write_to_path(tmp_path / "ca.pem")
    pod = serve(lambda path: "pod", server_context("web.shop.svc"))
    named = [serve(lambda path, n=n: n, server_context("app.test")) for n in range(2)]
    target = serve(lambda path: "target", server_context("here.test"))
    mutual = server_context("mutual.test")
    mutual.verify_mode = ssl.CERT_REQUIRED
    checked = f'health = {{ path = "/", interval = "200ms" }}\ntls = {{ ca = "{tmp_path}/ca.pem" }}\n'
    pods = 'backends = ["kubernetes://shop/web"]\n'
    upstreams = {
        "pods": checked + pods,
        "plain": pods,
        "system": pods + "tls = {}",
        "srv": checked + 'backends = ["srv://_https._tcp.app.test"]',
        "forged": checked + 'backends = ["srv://_https._tcp.other.test"]',
        "mutual": checked + 'backends = ["srv://_https._tcp.mutual.test"]',
    }
    api = kubernetes_config(serve, pod)
    with DnsServer(ttl=60) as dns:
        dns.records = {
            ("_https._tcp.app.test.", "SRV"): [f"1 3 {named[0]} here.test.", f"1 1 {named[1]} here.test."],
            ("_https._tcp.other.test.", "SRV"): [f"1 1 {target} here.test."],
            ("_https._tcp.mutual.test.", "SRV"): [f"1 1 {serve(str, mutual)} here.test."],
            ("here.test.", "A"): ["127.0.0.1"],
        }
        one = daemon(config_of(**upstreams) + api, workers=1, node=f'resolver = ["{dns.address}"]').start()

        until(lambda: backend_of(one, "pods")["health"] == "healthy", "a health check over TLS")
        until(lambda: one.ask("/pods").status == 200, "a request over TLS")
        [endpoint] = one.admin("/v1/upstreams/pods/backends/kubernetes:%2F%2Fshop%2Fweb").json()["endpoints"]
        assert (endpoint["address"], endpoint["health"]) == (f"https://127.0.0.1:{pod}", "healthy")
        assert "certificate verification failed" in one.ask("/system").text
        until(lambda: sorted(one.ask("/srv").text for _ in range(8)) == list("00000011"), "the SRV weights")
        wait_for_reason(one, "forged", "certificate is not valid for 'other.test'")
        assert one.ask("/forged").status != 200
        wait_for_reason(one, "mutual", "the backend sent the TLS alert certificate_required; configure")

        assert backend_of(one, "plain")["usable"]
        assert "https://" not in one.admin("/v1/upstreams/plain/backends/kubernetes:%2F%2Fshop%2Fweb").text
        one.write(config_of(**upstreams | {"plain": pods + "tls = { verify = false }"}) + api)
        assert one.admin("/v1/config/reload", "POST").status == 200
        assert one.ask("/plain").text == '"pod"'
