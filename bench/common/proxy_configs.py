"""
Configuration and startup of the proxies that compare.py measures.

All of them use one worker or thread, an access log file, keep-alive connections to the backends,
the X-Forwarded headers, and timeouts.
"""

import argparse
import contextlib
import os
import shlex
import shutil
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NoReturn

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))

from harness.ports import free_ports

# "accord-pure" is this checkout, for comparison with another build given by `--lb`.
PROXY_NAMES = ("nginx", "haproxy", "caddy", "accord", "accord-pure")
BURNERS = 4  # For each core.


class BenchError(Exception):
    """A problem that the user running the benchmark can fix."""


def run_script(main: Callable[[], int | None]) -> NoReturn:
    """Exit with the status that `main` returns, or with the message of a `BenchError` and status 1."""
    try:
        sys.exit(main())
    except BenchError as error:
        sys.exit(f"error: {error}")


@dataclass
class Proxy:
    """One program under test: how it is started and where it listens and logs."""

    name: str
    command: list[str]
    port: int
    log: Path
    ready_port: int | None = None  # Port to poll for /readyz (Accord). If None, poll `port`.
    environment: dict[str, str] = field(default_factory=dict)
    scheme: str = "http"
    http2_port: int = 0  # Port for HTTP/2 with prior knowledge, if it is a separate one.
    tls_port: int = 0
    fields_port: int = 0  # Port on which the proxy adds a response header.
    inside_port: int = 0  # Port for static files and cached responses.
    process: subprocess.Popen[bytes] | None = None


def backend_config(workdir: Path, ports: list[int]) -> str:
    """Configure nginx as a backend. A config token is at most 4 KiB, so 64 KiB repeats `$k`."""
    listens = "\n    ".join(f"listen 127.0.0.1:{port} backlog=4096;" for port in ports)
    return f"""
{nginx_head(workdir, "backend")}
http {{
  {nginx_temp_paths(workdir, "backend")}
  access_log off;
  default_type text/plain;
  keepalive_requests 1000000000;
  keepalive_timeout 300s;
  server {{
    {listens}
    set $k "{"0123456789abcdef" * 64}";
    location = /1k {{ return 200 "$k"; }}
    location = /100m {{ root {workdir}; sendfile on; }}
    location = /64k {{ return 200 "{"$k" * 64}"; }}
  }}
}}
"""


def nginx_head(workdir: Path, name: str, workers: int = 1) -> str:
    """Return the config outside the `http` block, for a server in the foreground."""
    user = "user root;\n" if os.geteuid() == 0 else ""
    return f"""{user}daemon off;
worker_processes {workers};
pid {workdir}/{name}.pid;
error_log {workdir}/{name}.error.log warn;
events {{ worker_connections 4096; }}"""


def nginx_temp_paths(workdir: Path, name: str) -> str:
    """Return directives for private temporary directories; the defaults belong to another user."""
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    return "\n  ".join(f"{kind}_temp_path {workdir}/{name}.{kind};" for kind in kinds)


def certificate(workdir: Path) -> Path:
    """Create a P-256 certificate and key for localhost in one file, as HAProxy requires."""
    pem, key, cert = (workdir / name for name in ("tls.pem", "tls.key", "tls.cert"))
    subprocess.run(
        [program("openssl"), "req", "-x509", "-nodes", "-days", "2", "-subj", "/CN=localhost",
         "-addext", "subjectAltName=DNS:localhost", "-newkey", "ec",
         "-pkeyopt", "ec_paramgen_curve:P-256", "-keyout", str(key), "-out", str(cert)],
        check=True, capture_output=True,
    )  # fmt: skip
    pem.write_bytes(cert.read_bytes() + key.read_bytes())
    return pem


def nginx(workdir: Path, backends: list[int], pem: Path | None = None, workers: int = 1) -> Proxy:
    """Configure nginx as a proxy with keep-alive, X-Forwarded headers and an access log."""
    port, http2_port, tls_port, fields_port = (free_port() for _ in range(4))
    log = workdir / "nginx.access.log"
    tls = f"""
    listen 127.0.0.1:{tls_port} ssl backlog=4096;
    ssl_certificate {pem};
    ssl_certificate_key {pem};
    ssl_protocols TLSv1.3;
    ssl_session_cache shared:tls:10m;"""
    passing = """
      proxy_pass http://app;
      proxy_http_version 1.1;
      proxy_set_header Host $http_host;
      proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
      proxy_set_header X-Forwarded-Proto $scheme;
      proxy_set_header X-Forwarded-Host $http_host;"""
    servers = " ".join(f"server 127.0.0.1:{backend};" for backend in backends)
    config = workdir / "nginx.conf"
    config.write_text(f"""
{nginx_head(workdir, "nginx", workers)}
http {{
  {nginx_temp_paths(workdir, "nginx")}
  access_log {log} combined;
  keepalive_requests 1000000000;
  http2_max_concurrent_streams 128;
  upstream app {{ {servers} keepalive 128; keepalive_requests 1000000000; }}
  server {{
    listen 127.0.0.1:{port} backlog=4096;{tls if pem else ""}
    listen 127.0.0.1:{http2_port} http2 backlog=4096;
    location / {{
      proxy_set_header Connection "";{passing}
    }}
    location /websocket {{
      proxy_set_header Upgrade $http_upgrade;
      proxy_set_header Connection Upgrade;{passing}
    }}
  }}
  server {{
    listen 127.0.0.1:{fields_port} backlog=4096;
    add_header X-Served-By "nginx";
    location / {{
      proxy_set_header Connection "";{passing}
    }}
  }}
}}
""")
    command = [program("nginx"), "-c", str(config), "-p", str(workdir)]
    return Proxy(
        "nginx", command, port, log, http2_port=http2_port, tls_port=tls_port, fields_port=fields_port
    )


def haproxy(workdir: Path, backends: list[int], pem: Path | None = None) -> Proxy:
    """Configure HAProxy with one thread. It logs to stdout, which is redirected to a file."""
    port, tls_port, fields_port = (free_port() for _ in range(3))
    log = workdir / "haproxy.access.log"
    tls = f"bind 127.0.0.1:{tls_port} backlog 4096 ssl crt {pem} ssl-min-ver TLSv1.3"
    servers = "\n  ".join(f"server s{n} 127.0.0.1:{port}" for n, port in enumerate(backends))
    config = workdir / "haproxy.cfg"
    config.write_text(f"""
global
  nbthread 1
  maxconn 4096
  log stdout format raw local0 info
defaults
  mode http
  log global
  option httplog
  option forwardfor
  timeout connect 3s
  timeout client 60s
  timeout server 60s
  timeout http-request 10s
  timeout http-keep-alive 60s
  http-reuse always
frontend web
  bind 127.0.0.1:{port} backlog 4096
  {tls if pem else ""}
  http-request set-header X-Forwarded-Proto http
  http-request set-header X-Forwarded-Host %[req.hdr(host)]
  default_backend app
frontend fields
  bind 127.0.0.1:{fields_port} backlog 4096
  http-request set-header X-Forwarded-Proto http
  http-request set-header X-Forwarded-Host %[req.hdr(host)]
  http-response set-header X-Served-By haproxy
  default_backend app
backend app
  balance roundrobin
  {servers}
""")
    command = [program("haproxy"), "-db", "-f", str(config)]
    return Proxy("haproxy", command, port, log, tls_port=tls_port, fields_port=fields_port)


def caddy(workdir: Path, backends: list[int]) -> Proxy:
    """Configure Caddy. GOMAXPROCS must match the CPU pinning to avoid scheduler contention."""
    port, fields_port, log = free_port(), free_port(), workdir / "caddy.access.log"
    config = workdir / "Caddyfile"
    config.write_text(f"""
{{
  admin off
  auto_https off
}}
(passing) {{
  bind 127.0.0.1
  log {{
    output file {log} {{
      roll_disabled
    }}
    format json
  }}
  reverse_proxy {" ".join(f"127.0.0.1:{backend}" for backend in backends)} {{
    lb_policy round_robin
    transport http {{
      keepalive_idle_conns_per_host 128
    }}
  }}
}}
http://:{port} {{
  import passing
}}
http://:{fields_port} {{
  import passing
  header X-Served-By caddy
}}
""")
    command = [program("caddy"), "run", "--config", str(config), "--adapter", "caddyfile"]
    environment = {"GOMAXPROCS": "1", "HOME": str(workdir), "XDG_DATA_HOME": str(workdir)}
    return Proxy("caddy", command, port, log, environment=environment, fields_port=fields_port)


def accord(
    workdir: Path,
    backends: list[int],
    lb: str,
    pem: Path | None = None,
    name: str = "accord",
    log_format: str = "json",
) -> Proxy:
    """Configure Accord with one worker and its default logging, metrics and timeouts."""
    port, admin_port, tls_port, fields_port = (free_port() for _ in range(4))
    log = workdir / f"{name}.access.log"
    config = workdir / f"{name}.toml"
    tls = f"""
[listener.tls]
address = "127.0.0.1:{tls_port}"
upstream = "app"
tls = {{ cert = "{pem}", key = "{pem}" }}
"""
    text = f"""
[instance]
name = "bench"
data_dir = "{workdir}/{name}-data"
workers = 1

[admin]
address = "127.0.0.1:{admin_port}"

[access_log]
output = "{log}"
format = "{log_format}"

[listener.web]
address = "127.0.0.1:{port}"
upstream = "app"
{tls if pem else ""}
[listener.fields]
address = "127.0.0.1:{fields_port}"
upstream = "app"
plugins = {{ use = "headers", response = {{ set = {{ X-Served-By = "accord" }} }} }}

[upstream.app]
backends = [{", ".join(f'"127.0.0.1:{backend}"' for backend in backends)}]
"""
    config.write_text(text)
    command = [*shlex.split(lb), "run", "-c", str(config)]
    return Proxy(name, command, port, log, ready_port=admin_port, tls_port=tls_port, fields_port=fields_port)


def checkout_lb() -> str:
    """Return a command that runs this checkout's `lb` with the current interpreter."""
    return shlex.join([sys.executable, "-P", "-c", "from lb.cli import main; main()"])


def add_lb_argument(parser: argparse.ArgumentParser) -> None:
    """Add the option that selects one build of Accord."""
    parser.add_argument("--lb", type=_absolute, default=checkout_lb(), help="the command that runs Accord")


def add_build_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options that select the builds of Accord."""
    add_lb_argument(parser)
    parser.add_argument(
        "--also",
        type=_named_build,
        action="append",
        default=[],
        metavar="NAME=COMMAND",
        help="measure another Accord build too",
    )


def selected_builds(arguments: argparse.Namespace) -> dict[str, str]:
    """Return the command of each build that `add_build_arguments` selects, by name. "accord" is first."""
    return {"accord": arguments.lb, **dict(arguments.also)}


def _named_build(text: str) -> tuple[str, str]:
    name, _, command = text.partition("=")
    if not name or not command or name in PROXY_NAMES:
        raise argparse.ArgumentTypeError(f"expected NAME=COMMAND, with a name that is not in {PROXY_NAMES}")
    return name, _absolute(command)


def _absolute(command: str) -> str:
    """Make a relative program path absolute, because the proxies run in a temporary directory."""
    return shlex.quote(os.path.abspath(command)) if os.path.isfile(command) else command


def median_and_range(values: Sequence[float]) -> str:
    """Format the median of the values, followed by their minimum and maximum."""
    return f"{statistics.median(values):.2f} [{min(values):.2f}, {max(values):.2f}]"


def program(name: str) -> str:
    """Find a program, also in /usr/sbin, where Debian installs servers."""
    found = shutil.which(name, path=os.environ.get("PATH", "") + ":/usr/sbin:/usr/local/sbin")
    if found is None:
        package = {"nginx": "nginx-light", "ip": "iproute2"}.get(name, name)
        raise BenchError(f"{name} is not installed: apt-get install {package}")
    return found


def free_port() -> int:
    """Return one of `free_ports`."""
    return free_ports(1)[0]


@contextlib.contextmanager
def busy_cores() -> Iterator[None]:
    """Keep all cores busy for the duration of the block."""
    burners = [
        subprocess.Popen([sys.executable, "-c", "while True: pass"])
        for _ in range(BURNERS * (os.cpu_count() or 1))
    ]
    try:
        yield
    finally:
        for burner in burners:
            burner.kill()
            burner.wait()
