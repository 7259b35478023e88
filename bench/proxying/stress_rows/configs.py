"""
Equivalent configs for nginx, HAProxy and Accord, each with the features that one row needs.

Every proxy has one worker, a plain listener and a TLS listener. All of them log each request, set the
forwarding headers and keep backend connections open.
"""

import json
import ssl
from dataclasses import dataclass
from pathlib import Path

from proxying.edge_traffic.configs import Ports, accord_certificate, nginx_file

BACKENDS_PER_UPSTREAM = 10
UPSTREAMS_PER_FILE = 4
_NGINX_LOG_FIELDS = (
    "time_iso8601 request_id remote_addr request_method host request_uri server_protocol status bytes_sent "
    "request_length request_time upstream_addr upstream_status upstream_response_time http_user_agent "
    "http_referer"
)


@dataclass(frozen=True)
class Site:
    """The files and ports of one proxy."""

    stem: Path  # The start of the name of each file that the proxy writes.
    pem: Path
    ports: Ports
    backend_port: int
    closed_port: int  # Nothing listens on this port.


@dataclass(frozen=True)
class Features:
    """What a row adds to the basic config."""

    gzip: bool = False
    cache: bool = False
    dead_upstream: bool = False  # The route /dead/ leads to a backend that refuses connections.
    regex_routes: int = 0
    backends: int = 0  # These are spread over upstreams of `BACKENDS_PER_UPSTREAM`, with routes /g0, /g1...
    health_checks: bool = False
    upstreams: int = 0  # Each has one backend and one route.
    included: bool = False  # Accord's `upstreams` are in included files of `UPSTREAMS_PER_FILE` each.
    first_file_version: int = 0  # This changes the backends and routes of the first included file.
    https_upstreams: int = 0  # Their backends are verified with the system's CAs.
    nginx_backlog: int = 4096


def backend_ip(number: int) -> str:
    """Return the loopback address of one of many backends."""
    return f"127.1.{number // 250}.{number % 250 + 1}"


def _route_pattern(number: int) -> str:
    return rf"^/api/v[0-9]+/thing{number:04}/[0-9]+/(items|tags)$"


def backend(directory: Path, port: int, addresses: int) -> str:
    """Return the config of an nginx backend that listens on 127.0.0.1 and on `addresses` more addresses."""
    listen = "".join(f"listen {backend_ip(number)}:{port};" for number in range(addresses))
    small = f"return 200 '{'x' * 1024}';"
    http = f"""
access_log off; sendfile on; etag off; open_file_cache max=9; root {directory};
server {{ listen 127.0.0.1:{port} backlog=4096; {listen} default_type application/json;
  location / {{ {small} }}
  location /32k/ {{ try_files /32k =404; }}
  location /form/ {{ return 200 '{{"saved":true}}'; }}
  location /cached/public/ {{ add_header Cache-Control "public, max-age=3600"; {small} }}
  location /cached/private/ {{ add_header Cache-Control private; {small} }} }}"""
    return nginx_file(directory, "many-backends", 1, http)


def nginx(site: Site, features: Features) -> str:
    """Return nginx's config."""
    log_format = json.dumps({name: f"${name}" for name in _NGINX_LOG_FIELDS.split()})
    http = f"""
log_format json escape=json '{log_format}'; access_log {site.stem}.log json buffer=64k;
ssl_certificate {site.pem}; ssl_certificate_key {site.pem}; ssl_protocols TLSv1.3;
proxy_http_version 1.1; proxy_buffers 8 32k; proxy_max_temp_file_size 0;
proxy_set_header Connection ""; proxy_set_header Host $host; proxy_set_header X-Request-ID $request_id;
proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; proxy_set_header X-Forwarded-Proto $scheme;
upstream app {{ server 127.0.0.1:{site.backend_port}; keepalive 128; }}
"""
    locations = "location / { proxy_pass http://app; }\n"
    if features.gzip:
        http += "gzip on; gzip_comp_level 4; gzip_types application/json;\n"
    if features.cache:
        http += f"proxy_cache_path {site.stem}.cache keys_zone=cache:10m; proxy_cache cache;\n"
    if features.dead_upstream:
        http += f"upstream dead {{ server 127.0.0.1:{site.closed_port}; keepalive 128; }}\n"
        locations += "location /dead/ { proxy_pass http://dead; error_log stderr crit; }\n"
    routes = ""
    for number in range(features.regex_routes):
        routes += f'location ~ "{_route_pattern(number)}" {{ proxy_pass http://app; }}\n'
    for number in range(features.upstreams):
        http += f"upstream u{number} {{ server {backend_ip(number)}:{site.backend_port}; keepalive 8; }}\n"
        routes += f"location /u{number} {{ proxy_pass http://u{number}; }}\n"
    backlog = f"backlog={features.nginx_backlog}"
    http += f"server {{ listen 127.0.0.1:{site.ports.plain} {backlog}; {locations} {routes} }}\n"
    http += f"server {{ listen 127.0.0.1:{site.ports.web} {backlog} ssl http2; {locations} }}\n"
    return "pcre_jit on;\n" + nginx_file(site.stem.parent, site.stem.name, 1, http)


def haproxy(site: Site, features: Features) -> str:
    """Return HAProxy's config. This also writes the map file with its regular expressions."""
    text = f"""global
  nbthread 1
  maxconn 3000
  log stdout format raw local0 info
defaults
  mode http
  log global
  option httplog
  option forwardfor
  http-reuse always
  timeout connect 60s
  timeout client 900s
  timeout server 900s
  unique-id-format %ci:%cp_%Ts_%rt
  unique-id-header X-Request-ID
backend app
  server a 127.0.0.1:{site.backend_port}
frontend admin
  bind 127.0.0.1:{site.ports.admin}
  http-request use-service prometheus-exporter
frontend site
  bind 127.0.0.1:{site.ports.plain}
  bind 127.0.0.1:{site.ports.web} ssl crt {site.pem} alpn h2,http/1.1
  http-request set-header X-Forwarded-Proto http
  default_backend app
"""
    if features.regex_routes:
        routes = site.stem.with_suffix(".map")
        routes.write_text("".join(f"{_route_pattern(each)} app\n" for each in range(features.regex_routes)))
        text += f"  use_backend %[path,map_reg({routes})]\n"
    if features.cache:
        text += "  http-request cache-use cache\n  http-response cache-store cache\n"
        text += "cache cache\n  total-max-size 64\n"
    system_cas = ssl.get_default_verify_paths().cafile
    for number in range(features.https_upstreams):
        text += f"backend s{number}\n  server a {backend_ip(number)}:443 ssl ca-file {system_cas}\n"
    check = " check inter 5s" if features.health_checks else ""
    for number in range(features.backends):
        if number % BACKENDS_PER_UPSTREAM == 0:
            text += f"backend g{number // BACKENDS_PER_UPSTREAM}\n  option httpchk GET /health\n"
        text += f"  server s{number} {backend_ip(number)}:{site.backend_port}{check}\n"
    return text


def _accord_upstream(name: str, backends: list[str], settings: str = "") -> str:
    """Return an upstream, and a route that sends the path /NAME to it."""
    return (
        f"[upstream.{name}]\nbackends = {json.dumps(backends)}\n{settings}\n"
        f'[route.{name}]\nlistener = ["plain"]\npath = "/{name}"\nupstream = "{name}"\n'
    )


def _write_included_upstreams(site: Site, features: Features) -> Path:
    """Write those of Accord's included files that are new or differ. Return their directory."""
    directory = Path(f"{site.stem}.d")
    directory.mkdir(exist_ok=True)
    for first in range(0, features.upstreams, UPSTREAMS_PER_FILE):
        version, text = 0 if first else features.first_file_version, ""
        for number in range(first, min(first + UPSTREAMS_PER_FILE, features.upstreams)):
            text += _accord_upstream(f"u{number}", [f"{backend_ip(number + version)}:{site.backend_port}"])
            text += f'timeout = "{60 + version}s"\n'
        path = directory / f"{first}.toml"
        if not path.exists() or path.read_text() != text:
            path.write_text(text)
    return directory


def accord(site: Site, features: Features) -> str:
    """Return Accord's config. This also writes its included files."""
    health = 'health.path = "/health"' if features.health_checks else ""
    # The health row needs an idle worker, and the first request's backend connection would keep it ticking.
    keepalive_idle = "1s" if features.health_checks else "60s"
    text = f"""
[instance]
name = "stress"
data_dir = "{site.stem}.data"
workers = 1
[admin]
address = "127.0.0.1:{site.ports.admin}"
[access_log]
output = "{site.stem}.log"
[upstream_defaults]
keepalive.idle_timeout = "{keepalive_idle}"
timeouts.connect = "60s"
[upstream.app]
backends = ["127.0.0.1:{site.backend_port}"]
{health}
[listener.plain]
address = "127.0.0.1:{site.ports.plain}"
upstream = "app"
[listener.web]
address = "127.0.0.1:{site.ports.web}"
upstream = "app"
tls = {accord_certificate(site.pem)}
"""
    if features.gzip:
        text += 'plugins = [{ use = "compress", encodings = ["gzip"] }]\n'
    if features.cache:
        text += '[route.cache]\nlistener = ["web"]\npath = "/cached"\nupstream = "app"\ncache = true\n'
    if features.dead_upstream:
        text += _accord_upstream("dead", [f"127.0.0.1:{site.closed_port}"])
    for number in range(features.regex_routes):
        text += f'[route.r{number}]\nlistener = ["plain"]\nupstream = "app"\n'
        text += f"path = '~{_route_pattern(number)}'\n"
    for number in range(features.https_upstreams):
        text += _accord_upstream(f"s{number}", [f"https://{backend_ip(number)}:443"])
    if features.included:
        text = f'include = "{_write_included_upstreams(site, features)}/*.toml"\n{text}'
    for number in range(0 if features.included else features.upstreams):
        text += _accord_upstream(f"u{number}", [f"{backend_ip(number)}:{site.backend_port}"])
    addresses = [f"{backend_ip(number)}:{site.backend_port}" for number in range(features.backends)]
    for number, first in enumerate(range(0, len(addresses), BACKENDS_PER_UPSTREAM)):
        text += _accord_upstream(f"g{number}", addresses[first : first + BACKENDS_PER_UPSTREAM], health)
    return text
