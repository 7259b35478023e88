"""
Equivalent configs for nginx, HAProxy and Accord, and the config of the backend.

Every proxy has three TLS listeners: a site, an API with plugins, and gRPC. All of them log each
request, set the forwarding headers and keep backend connections open.
"""

import os
import random
import socket
from dataclasses import dataclass, field
from pathlib import Path

from common.proxy_configs import nginx_temp_paths

from proxying.edge_traffic.browser import JWT_SECRET

BODY_FILES = ("32k", "300k", "1m")
_ACCORD_PLUGINS = f"""[[listener.api.plugins]]
use = "headers"
request.set = {{ X-Client = "{{client}}" }}
response.remove = ["X-Powered-By"]
response.set.Strict-Transport-Security = "max-age=31536000"
response.set.Content-Security-Policy = "default-src 'self'"
[[listener.api.plugins]]
use = "rate_limit"
rate = "1000000/s"
[[listener.api.plugins]]
use = "jwt"
algorithms = ["HS256"]
secret = "{JWT_SECRET}"
claims = {{ sub = "x-user" }}
[[listener.api.plugins]]
use = "compress"
encodings = ["gzip"]
"""
HAPROXY_DEFAULTS = """defaults
  mode http
  log global
  option httplog
  option forwardfor
  timeout connect 60s
  timeout client 900s
  timeout server 900s
  http-reuse always"""
# How the config of each program starts in the benchmarks that have one site. These are for `str.format`.
_SITE_PREAMBLES = {
    "nginx": """access_log {root}/nginx.log combined buffer=64k; sendfile on;
ssl_certificate {pem}; ssl_certificate_key {pem}; ssl_protocols TLSv1.3;
proxy_http_version 1.1; proxy_buffers 8 32k; proxy_max_temp_file_size 0;
upstream app {{ server 127.0.0.1:{backend}; keepalive 256; keepalive_requests 1000000000; }}
""",
    "haproxy": f"""global
  nbthread 1
  maxconn 1000
  log stdout format raw local0 info
{HAPROXY_DEFAULTS}
""",
    "accord": """[instance]
data_dir = "{root}/data-{ports.web}"
workers = 1
[admin]
address = "127.0.0.1:{ports.admin}"
[access_log]
output = "{root}/{ports.web}.log"
""",
}
_used_ports: set[int] = set()


def low_port() -> int:
    """Return a free port below the ephemeral range, from which the benchmark's connections take thousands."""
    while True:
        with socket.socket() as sock:
            port = random.SystemRandom().randrange(20000, 32000)
            try:
                sock.bind(("127.0.0.1", port))
            except OSError:
                continue
        if port not in _used_ports:  # Its server may not have started yet.
            _used_ports.add(port)
            return port


@dataclass(frozen=True)
class Setup:
    """The files and backends that all proxies share."""

    directory: Path
    pem: Path  # The certificate and its key.
    stream_port: int
    backend_port: int = field(default_factory=low_port)
    grpc_port: int = field(default_factory=low_port)


@dataclass(frozen=True)
class Ports:
    """The listeners of one proxy."""

    web: int = field(default_factory=low_port)
    api: int = field(default_factory=low_port)
    rpc: int = field(default_factory=low_port)
    plain: int = field(default_factory=low_port)
    admin: int = field(default_factory=low_port)


def nginx_file(directory: Path, name: str, workers: int, http: str) -> str:
    """Return a complete nginx config around the contents of its `http` block."""
    return f"""{"user root;" if os.geteuid() == 0 else ""}
daemon off; worker_processes {workers}; pid {directory}/{name}.pid; error_log stderr error;
events {{ worker_connections 16000; }}
http {{ {nginx_temp_paths(directory, name)} keepalive_requests 1000000000; keepalive_timeout 900s;
{http} }}"""


def site_config(name: str, templates: dict[str, str], ports: Ports, values: dict[str, object]) -> str:
    """
    Return the config of the peer or build `name`, with one worker and an access log.

    `templates` has the rest of each program's config. `values` fills them in, and must include the
    directory `root`, the certificate `pem` and the port `backend`.
    """
    kind = name if name in templates else "accord"
    text = (_SITE_PREAMBLES[kind] + templates[kind]).format(ports=ports, **values)
    return nginx_file(Path(str(values["root"])), name, 1, text) if kind == "nginx" else text


def backend(setup: Setup, small_body: str) -> str:
    """Return the config of an nginx backend. Its responses have about 12 headers, some of which vary."""
    files = "".join(f"location /{name}/ {{ try_files /{name} =404; }}" for name in BODY_FILES)
    http = f"""
access_log off; sendfile on; tcp_nopush on; etag off; open_file_cache max=9; root {setup.directory};
map $uri $session {{ ~/api/ "sessionid=$request_id; Path=/; HttpOnly; SameSite=Lax"; }}
server {{ listen 127.0.0.1:{setup.backend_port} backlog=4096; default_type application/json;
  add_header ETag '"$request_id"'; add_header X-Request-Id $request_id; add_header Vary Cookie;
  add_header Set-Cookie $session; add_header Cache-Control "private, max-age=0";
  add_header X-Frame-Options DENY; add_header X-Content-Type-Options nosniff;
  add_header Referrer-Policy same-origin; {files}
  location /form/ {{ return 200 '{{"saved":true}}'; }}
  location /1k {{ return 200 '{small_body}$request_uri'; }} }}"""
    return nginx_file(setup.directory, "backend", 1, http)


def nginx(setup: Setup, ports: Ports, workers: int) -> str:
    """Return nginx's config. nginx has no JWT module, so `secure_link` stands in for it."""
    forwarded = """proxy_set_header Host $host; proxy_set_header X-Forwarded-Proto $scheme;
  proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
  proxy_set_header X-Request-ID $request_id;"""
    tls = "ssl http2 backlog=4096" + (" reuseport" if workers > 1 else "")
    keepalive = "keepalive 256; keepalive_requests 1000000000; keepalive_timeout 900s;"
    http = f"""
access_log {setup.directory}/nginx.log combined buffer=64k; proxy_http_version 1.1;
ssl_certificate {setup.pem}; ssl_certificate_key {setup.pem}; ssl_protocols TLSv1.2 TLSv1.3;
proxy_buffers 8 32k; proxy_max_temp_file_size 0; proxy_read_timeout 900s; grpc_read_timeout 900s;
limit_req_zone $binary_remote_addr zone=each:10m rate=1000000r/s;
upstream app {{ server 127.0.0.1:{setup.backend_port}; {keepalive} }}
upstream rpc {{ server 127.0.0.1:{setup.grpc_port}; {keepalive} }}
server {{ listen 127.0.0.1:{ports.web} {tls};
  location / {{ proxy_pass http://app; proxy_set_header Connection ""; {forwarded} }}
  location /push/ {{ proxy_pass http://127.0.0.1:{setup.stream_port}; {forwarded}
    proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $http_connection; }} }}
server {{ listen 127.0.0.1:{ports.api} {tls};
  gzip on; gzip_comp_level 4; gzip_types application/json; gzip_min_length 1024; gzip_vary on;
  limit_req zone=each burst=1000000 nodelay; proxy_hide_header X-Powered-By;
  add_header Strict-Transport-Security max-age=31536000;
  add_header Content-Security-Policy "default-src 'self'";
  location / {{ secure_link $arg_page; secure_link_md5 "$http_authorization {JWT_SECRET}";
    proxy_pass http://app; proxy_set_header Connection ""; proxy_set_header X-Client $remote_addr;
    proxy_set_header X-User user$secure_link; {forwarded} }} }}
server {{ listen 127.0.0.1:{ports.rpc} {tls}; grpc_set_header X-Forwarded-For $remote_addr;
  location / {{ grpc_pass rpc; }}
  location /push.Feed/ {{ grpc_pass 127.0.0.1:{setup.stream_port}; }} }}"""
    return nginx_file(setup.directory, "nginx", workers, http)


def haproxy(setup: Setup, ports: Ports, workers: int) -> str:
    """Return HAProxy's config. It verifies the JWT of every API request."""
    tls = f"ssl crt {setup.pem} alpn h2,http/1.1"
    forwarded = """http-request set-header X-Forwarded-Proto https
  unique-id-format %ci:%cp_%Ts_%rt
  unique-id-header X-Request-ID"""
    return f"""global
  nbthread {workers}
  maxconn 9000
  log stdout format raw local0 info
{HAPROXY_DEFAULTS}
frontend web
  bind 127.0.0.1:{ports.web} {tls}
  {forwarded}
  use_backend push if {{ path_beg /push/ }}
  default_backend app
frontend api
  bind 127.0.0.1:{ports.api} {tls}
  {forwarded}
  stick-table type ip size 100k expire 10s store http_req_rate(1s)
  http-request track-sc0 src
  http-request deny deny_status 429 if {{ sc_http_req_rate(0) gt 1000000 }}
  http-request deny unless {{ http_auth_bearer,jwt_verify("HS256","{JWT_SECRET}") -m int 1 }}
  http-request set-header X-User %[http_auth_bearer,jwt_payload_query('$.sub')]
  http-request set-header X-Client %[src]
  http-response set-header Strict-Transport-Security max-age=31536000
  http-response set-header Content-Security-Policy "default-src 'self'"
  http-response del-header X-Powered-By
  use_backend compressed if {{ path_beg /32k/ }}
  default_backend app
frontend rpc
  bind 127.0.0.1:{ports.rpc} {tls}
  use_backend feed if {{ path_beg /push.Feed/ }}
  default_backend grpc
backend app
  server a 127.0.0.1:{setup.backend_port} pool-purge-delay 900s
backend compressed
  compression algo gzip
  server a 127.0.0.1:{setup.backend_port} pool-purge-delay 900s
backend push
  server a 127.0.0.1:{setup.stream_port}
backend grpc
  server a 127.0.0.1:{setup.grpc_port} proto h2 pool-purge-delay 900s
backend feed
  server a 127.0.0.1:{setup.stream_port} proto h2
"""


def accord_certificate(pem: Path) -> str:
    """Return one entry of a listener's `tls` setting."""
    return f'{{ cert = "{pem}", key = "{pem}" }}'


def accord(setup: Setup, ports: Ports, workers: int, name: str, *, plugins: bool) -> str:
    """Return the config of the Accord build `name`. It has the API listener only if `plugins` is set."""
    tls = f'tls = {accord_certificate(setup.pem)}\ntimeouts.idle = "900s"'
    api = f"""[listener.api]
address = "127.0.0.1:{ports.api}"
upstream = "app"
{tls}
{_ACCORD_PLUGINS}"""
    return f"""
[instance]
name = "edge"
data_dir = "{setup.directory}/{name}-{ports.web}"
workers = {workers}
[admin]
address = "127.0.0.1:{ports.admin}"
[access_log]
output = "{setup.directory}/{name}.log"
[listener.web]
address = "127.0.0.1:{ports.web}"
upstream = "app"
limits.connections = 16000
{tls}
{api if plugins else ""}[listener.rpc]
address = "127.0.0.1:{ports.rpc}"
upstream = "rpc"
{tls}
[route.push]
listener = ["web"]
path = "/push/"
upstream = "push"
[route.feed]
listener = ["rpc"]
path = "/push.Feed/"
upstream = "feed"
[upstream_defaults]
keepalive = {{ idle_timeout = "60s", idle_max = 256 }}
timeouts = {{ connect = "60s", stall = "900s" }}
[upstream.app]
backends = ["127.0.0.1:{setup.backend_port}"]
[upstream.push]
backends = ["127.0.0.1:{setup.stream_port}"]
[upstream.rpc]
backends = ["127.0.0.1:{setup.grpc_port}"]
protocol = "h2"
[upstream.feed]
backends = ["127.0.0.1:{setup.stream_port}"]
protocol = "h2"
"""
