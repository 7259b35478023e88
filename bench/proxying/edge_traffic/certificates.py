"""Measures the CPU time of a start, a certificate renewal and a reload with many sites."""

import contextlib
import os
import signal
import socket
import ssl
import time
from collections.abc import Callable
from pathlib import Path

from proxying.edge_traffic.client import CONTEXTS, TIMEOUT_S
from proxying.edge_traffic.configs import accord_certificate
from proxying.edge_traffic.testbed import Samples, Server, Testbed

CERTIFICATE_ROWS = ("certs-start", "certs-renew", "certs-reload")
_ROUTES_PER_SITE = 2.5
_SETTLE_INTERVAL_S = 5.0  # Accord compares its config with the file once, a few seconds after a start.
_SETTLE_CHECKS_MAX = 10


def _site_host(site: int) -> str:
    return f"s{site}.example.com"


def _add_sites(testbed: Testbed, proxy: Server, pems: list[Path]) -> str:
    """Add one site per certificate to the proxy's config. Return that config with one more route."""
    text, sites = proxy.config.read_text(), len(pems)
    routes = range(int(sites * _ROUTES_PER_SITE))
    if proxy.name == "nginx":
        text = text.removesuffix("}") + f"server_names_hash_max_size {max(16384, 8 * sites)};"
        for site, pem in enumerate(pems):
            locations = "".join(
                f"location /p{route}/ {{ proxy_pass http://app; }}" for route in routes[site::sites]
            )
            text += (
                f"server {{ listen 127.0.0.1:{proxy.ports.web}; server_name {_site_host(site)}; "
                f"ssl_certificate {pem}; ssl_certificate_key {pem}; {locations} }}\n"
            )
        text += "}"
        changed = text.replace("location /p0/", "location /new/ { return 418; } location /p0/")
    else:
        certificates = ",\n".join(map(accord_certificate, pems))
        text = text.replace(accord_certificate(testbed.setup.pem), f"[{certificates}]", 1)
        for route in routes:
            text += (
                f'[route.r{route}]\nlistener = ["web"]\nhost = "{_site_host(route % sites)}"\n'
                f'path = "/p{route}/"\nupstream = "app"\n'
            )
        changed = text + f'[route.new]\nhost = "{_site_host(0)}"\npath = "/new/"\nrespond.status = 418\n'
    proxy.config.write_text(text)
    return changed


def _cpu_ms_when(proxy: Server, accept: Callable[[bytes | None, bytes], bool]) -> float:
    """Send requests until `accept(certificate, response)` is true. Return the proxy's total CPU time."""
    for _ in proxy.attempts(0.25):
        with (
            contextlib.suppress(OSError),
            socket.create_connection(("127.0.0.1", proxy.ports.web), TIMEOUT_S) as raw,
            CONTEXTS["http/1.1"].wrap_socket(raw, server_hostname=_site_host(0)) as sock,
        ):
            sock.sendall(f"GET /new/ HTTP/1.1\r\nHost: {_site_host(0)}\r\n\r\n".encode())
            if accept(sock.getpeercert(binary_form=True), sock.recv(4096)):
                break
    return proxy.cpu_seconds() * 1000


def _cpu_ms_when_idle(proxy: Server, sites: int) -> float:
    """Wait until the work that follows a start has ended. Return the proxy's total CPU time."""
    total = proxy.cpu_seconds() * 1000
    for _ in range(_SETTLE_CHECKS_MAX):
        time.sleep(_SETTLE_INTERVAL_S)
        previous, total = total, proxy.cpu_seconds() * 1000
        if total - previous < 40 + sites / 5:
            break
    return total


def _measure_proxy(testbed: Testbed, name: str, pems: list[Path]) -> tuple[float, float, float]:
    proxy = testbed.configure(name)
    changed_config = _add_sites(testbed, proxy, pems)
    with proxy.running(core=None):
        started = _cpu_ms_when(proxy, lambda *_: True)
        idle = _cpu_ms_when_idle(proxy, len(pems))
        certificate = ssl.PEM_cert_to_DER_cert(testbed.issue_certificate(_site_host(0), pems[0]))
        if name == "nginx":  # Accord notices the new file by itself.
            os.kill(proxy.pid, signal.SIGHUP)
        renewed = _cpu_ms_when(proxy, lambda served, _: served == certificate)
        proxy.config.write_text(changed_config)
        os.kill(proxy.pid, signal.SIGHUP)
        reloaded = _cpu_ms_when(proxy, lambda _, response: b" 418 " in response)
    return started, renewed - idle, reloaded - renewed


def measure_certificates(testbed: Testbed, sites: int, rounds: int) -> dict[str, Samples]:
    """Return the CPU milliseconds of nginx and of each Accord build for each of `CERTIFICATE_ROWS`."""
    pems = [testbed.directory / f"s{site}.pem" for site in range(sites)]
    for site, pem in enumerate(pems):
        testbed.issue_certificate(_site_host(site), pem)
    samples: dict[str, Samples] = {row: {} for row in CERTIFICATE_ROWS}
    for name in ["nginx", *testbed.builds] * rounds:
        for row, cost in zip(CERTIFICATE_ROWS, _measure_proxy(testbed, name, pems), strict=True):
            samples[row].setdefault(name, []).append(cost)
    return samples
