"""
Real nginx, HAProxy and Caddy in front of Accord, singly and as a chain of two.

Each program has an outer listener for visitors, whose path selects the next hop, and an inner listener
for another proxy. The proxies connect from 127.0.0.1, and the visitor from another loopback address.
"""

import re
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest
import trustme

from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, Daemon, free_ports
from harness.daemons.programs import TEMPORARY
from harness.needs import program
from harness.waiting import until
from harness.wire.reference_proxies import running

pytestmark = pytest.mark.needs("caddy", "curl", "haproxy", "nginx")

VISITOR = "127.0.0.9"
FORGED_ADDRESS = "198.51.100.66"
FORGED = [
    *(f"{name}: {FORGED_ADDRESS}" for name in ("X-Forwarded-For", "X-Real-IP", "CF-Connecting-IP")),
    *(f"{name}: forged" for name in ("X-Forwarded-Host", "X-Original-URL", "Remote-User", "Forwarded")),
    "X-Forwarded-For: 127.0.0.1",
]


@dataclass(frozen=True)
class Ports:
    """The listeners of one program."""

    plain: int
    tls: int
    inner: int


def nginx(directory: Path, own: Ports, hops: dict[str, int]) -> list[str]:
    """It supports only HTTP/1.1 to the next hop. As the inner proxy, it passes the scheme on."""
    locations = "\n".join(
        f"location /{name} {{ proxy_pass http://127.0.0.1:{port}; }}" for name, port in hops.items()
    )
    common = "proxy_set_header Host $http_host; proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;"
    (directory / "nginx.conf").write_text(f"""
        daemon off; master_process off; pid nginx.pid; error_log stderr;
        events {{}}
        http {{
          {" ".join(f"{kind}_temp_path {kind};" for kind in TEMPORARY)}
          access_log off;
          proxy_http_version 1.1;
          server {{
            listen 127.0.0.1:{own.plain};
            listen 127.0.0.1:{own.tls} ssl http2;
            ssl_certificate site.pem;
            ssl_certificate_key site.pem;
            {common}
            proxy_set_header X-Forwarded-Proto $scheme;
            {locations}
          }}
          server {{
            listen 127.0.0.1:{own.inner};
            {common}
            location / {{ proxy_pass http://127.0.0.1:{hops["accord"]}; }}
          }}
        }}
    """)
    return [program("nginx"), "-c", str(directory / "nginx.conf"), "-p", str(directory)]


def haproxy(directory: Path, own: Ports, hops: dict[str, int]) -> list[str]:
    """It adds header lines instead of extending them. As the inner proxy, it appends its own scheme."""
    backends = "\n".join(
        f"backend {name}\nserver next 127.0.0.1:{port} {'proto h2' * (name == 'h2c')}"
        for name, port in hops.items()
    )
    (directory / "haproxy.cfg").write_text(f"""
        global
          maxconn 100
        defaults
          mode http
          option forwardfor
          timeout connect 30s
          timeout client 30s
          timeout server 30s
        frontend outer
          bind 127.0.0.1:{own.plain}
          bind 127.0.0.1:{own.tls} ssl crt site.pem alpn h2,http/1.1
          http-request set-header X-Forwarded-Proto http
          http-request set-header X-Forwarded-Proto https if {{ ssl_fc }}
          use_backend %[path,word(1,/)]
        frontend inner
          bind 127.0.0.1:{own.inner}
          http-request add-header X-Forwarded-Proto http
          default_backend h2c
        {backends}
""")
    return [program("haproxy"), "-db", "-f", "haproxy.cfg"]


def caddy(directory: Path, own: Ports, hops: dict[str, int]) -> list[str]:
    """As the inner proxy, it has to trust the outer one."""
    proxies = "\n".join(
        f"reverse_proxy /{name} {'h2c://' * (name == 'h2c')}127.0.0.1:{port}" for name, port in hops.items()
    )
    (directory / "Caddyfile").write_text(f"""
        {{
          admin off
          auto_https off
          default_bind 127.0.0.1
          servers {{
            protocols h1 h2
          }}
        }}
        http://:{own.plain} {{
          {proxies}
        }}
        https://:{own.tls} {{
          tls site.pem site.pem
          {proxies}
        }}
        http://:{own.inner} {{
          reverse_proxy h2c://127.0.0.1:{hops["h2c"]} {{
            trusted_proxies 127.0.0.1
          }}
        }}
    """)
    homes = [f"XDG_{kind}_HOME={directory}" for kind in ("CONFIG", "DATA")]
    return ["env", *homes, program("caddy"), "run", "--config", "Caddyfile"]


PROGRAMS: dict[str, Callable[[Path, Ports, dict[str, int]], list[str]]] = {
    "nginx": nginx,
    "haproxy": haproxy,
    "caddy": caddy,
}
CHAINS = [
    (outer, hop)
    for outer in PROGRAMS
    for hop in ("accord", "h2c", *PROGRAMS)
    if (outer, hop) != ("nginx", "h2c")
]


@pytest.fixture(scope="module")
def fronts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[dict[str, Ports], Backend]]:
    directory = tmp_path_factory.mktemp("fronts")
    trustme.CA().issue_cert("example.com").private_key_and_cert_chain_pem.write_to_path(
        directory / "site.pem"
    )
    with ExitStack() as stack:
        backend = Backend("app")
        stack.callback(backend.close)
        config = (
            '[listener.web]\naddress = "127.0.0.1:{port}"\ntrusted_proxies = "127.0.0.1"\n'
            f'[site.shop]\nhost = "example.com"\ntls = false\nbackends = "{backend.address}"\n'
        )
        instance = Daemon(directory / "accord", config, workers=1)
        stack.callback(instance.end)
        instance.start()
        ports = {name: Ports(*free_ports(3)) for name in PROGRAMS}
        hops = {"accord": instance.port, "h2c": instance.port} | {name: ports[name].inner for name in ports}
        for name, configure in PROGRAMS.items():
            own = ports[name]
            stack.enter_context(running(configure(directory, own, hops), own.plain, directory))
            for port in (own.tls, own.inner):
                until(partial(accepts, port), f"port {port} of {name}")
        yield ports, backend


def accepts(port: int) -> bool:
    socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S).close()
    return True


@pytest.mark.parametrize(("outer", "hop"), CHAINS)
def test_the_backend_sees_the_visitor_and_nothing_that_the_visitor_forged(
    fronts: tuple[dict[str, Ports], Backend], outer: str, hop: str
) -> None:
    ports, backend = fronts
    for scheme, version in (("http", "1.1"), ("https", "1.1"), ("https", "2")):
        port, other = (ports[outer].plain, "https") if scheme == "http" else (ports[outer].tls, "http")
        command = [
            *(program("curl"), "-sSk", f"--http{version}", "--noproxy", "*", "--interface", VISITOR),
            *("--connect-to", f"::127.0.0.1:{port}", "-w", " %{http_version}"),
            *(f"-H{header}" for header in (*FORGED, f"X-Forwarded-Proto: {other}, {other}")),
            f"{scheme}://example.com/{hop}",
        ]

        assert subprocess.check_output(command, text=True, timeout=WAIT_TIMEOUT_S) == f"app {version}"
        seen = backend.asked
        assert seen["x-real-ip"] == seen["x-forwarded-for"].partition(",")[0] == VISITOR
        assert (seen["x-forwarded-proto"], seen["x-forwarded-host"]) == (scheme, "example.com")
        assert not re.search(f"forged|{FORGED_ADDRESS}", str(seen))
