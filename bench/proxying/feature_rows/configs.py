"""
The backend, and configs in which each site has its own listeners, so that many rows can share a proxy.

In the settings of a site, `{root}` stands for the testbed's directory, `{backend}` for the backend's
address, and `{name}` for the name of the site and of its upstream.
"""

import base64
import contextlib
import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from proxying.edge_traffic import configs
from proxying.edge_traffic.browser import HOST
from proxying.edge_traffic.testbed import Testbed, start_nginx_backend
from proxying.large_machines import loopback_address

ADMIN_TOKEN = "only-for-this-benchmark-0123456789"
NGINX_FORWARDING = """proxy_set_header Host $host; proxy_set_header Connection "";
proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; proxy_set_header X-Forwarded-Proto $scheme;"""

# Every address in 127.0.0.0/8 is a backend, so the server listens on all addresses.
_BACKEND = """access_log off; sendfile on; tcp_nopush on; open_file_cache max=9; default_type text/html;
server {{ listen {port} backlog=4096; root {root}; allow 127.0.0.0/8; deny all;
  location / {{ try_files /1k =404; }}
  location ~ ^/files/(\\w+) {{ try_files /$1 =404; }}
  location /cached/ {{ try_files /1k =404; expires 1h; }}
  location = /v1/traces {{ return 200; }} }}"""
# nginx logs about the same fields as Accord's default format.
_NGINX_LOG_FIELDS = (
    *("time_iso8601", "request_id", "remote_addr", "request_method", "host", "request_uri"),
    *("server_protocol", "status", "request_length", "bytes_sent", "request_time"),
    *("upstream_addr", "upstream_response_time", "http_user_agent", "http_referer"),
)


@dataclass(frozen=True)
class Feature:
    """What each program adds to a plain site. A peer whose settings are None lacks the feature."""

    accord: str = ""  # Lines of the site.
    nginx: str | None = None  # Directives of the location.
    haproxy: str | None = None  # Lines of the proxy.
    nginx_http: str = ""
    nginx_server: str = ""
    haproxy_sections: str = ""
    backends: int = 1

    def is_in(self, proxy: str) -> bool:
        """Return whether a peer or a build has this feature."""
        return {"nginx": self.nginx, "haproxy": self.haproxy}.get(proxy, self.accord) is not None


@dataclass(frozen=True)
class Site:
    """A feature in one proxy. Sites with the same `ports` share their listeners."""

    name: str
    feature: Feature
    ports: configs.Ports = field(default_factory=configs.Ports)
    host: str = HOST
    first_backend: int = 0

    def backends(self, port: int) -> list[str]:
        """Return the addresses of the site's backends."""
        numbers = range(self.first_backend, self.first_backend + self.feature.backends)
        return [f"{loopback_address(number)}:{port}" for number in numbers]


def start_backend(root: Path, stack: contextlib.ExitStack) -> int:
    """Write the documents, start the server behind all backend addresses, and return its port."""
    rng = random.Random(1)
    words = [base64.urlsafe_b64encode(rng.randbytes(rng.randrange(2, 7))).rstrip(b"=") for _ in range(400)]
    text = b" ".join(rng.choices(words, k=1000))
    (root / "1k").write_bytes(text[:1024])
    (root / "2k").write_bytes(text[:2048])
    (root / "error.html").write_text("<h1>Sorry</h1>" + "<p>Please try again.</p>" * 100)
    port = configs.low_port()
    start_nginx_backend(root, "origin", _BACKEND.format(port=port, root=root), port, stack)
    return port


class ConfigWriter:
    """Writes each program's config for a list of sites. The first site's ports include the admin port."""

    def __init__(self, testbed: Testbed, backend: int) -> None:
        self._root = testbed.directory
        self._pem = testbed.setup.pem
        self._backend = backend

    def nginx(self, sites: Sequence[Site]) -> str:
        """Return nginx's config."""
        log_format = ",".join(f'"{each}":"${each}"' for each in _NGINX_LOG_FIELDS)
        http = f"""log_format json escape=json '{{{log_format}}}';
access_log {self._root}/nginx.log json buffer=64k;
ssl_certificate {self._pem}; ssl_certificate_key {self._pem}; ssl_protocols TLSv1.3;
proxy_http_version 1.1; proxy_buffers 8 32k; proxy_max_temp_file_size 0;
"""
        http += "\n".join(dict.fromkeys(self._fill(site.feature.nginx_http, site) for site in sites))
        for site in sites:
            servers = " ".join(f"server {each};" for each in site.backends(self._backend))
            server = f"""
upstream {site.name} {{ {servers} keepalive 2000; keepalive_requests 1000000000; }}
server {{ listen 127.0.0.1:{site.ports.web} ssl backlog=4096; {site.feature.nginx_server}
  location / {{ {NGINX_FORWARDING} {site.feature.nginx} proxy_pass http://{site.name}; }} }}"""
            http += self._fill(server, site)
        return configs.nginx_file(self._root, "nginx", 1, http)

    def haproxy(self, sites: Sequence[Site]) -> str:
        """Return HAProxy's config."""
        text = f"""global
  nbthread 1
  maxconn 1000
  log stdout format raw local0 info
{configs.HAPROXY_DEFAULTS}
  default-server pool-purge-delay 900s
"""
        for site in sites:
            section = f"""{site.feature.haproxy_sections}
listen {site.name}
  bind 127.0.0.1:{site.ports.web} ssl crt {self._pem}
  http-request set-header X-Forwarded-Proto https
{site.feature.haproxy}
"""
            text += self._fill(section, site)
            for number, address in enumerate(site.backends(self._backend)):
                text += f"  server b{number} {address}\n"
        return text

    def accord(self, sites: Sequence[Site], workers: int = 1) -> str:
        """Return Accord's config."""
        admin = sites[0].ports.admin
        text = f"""[instance]
data_dir = "{self._root}/data-{admin}"
workers = {workers}
[admin]
address = "127.0.0.1:{admin}"
tokens = [{{ name = "bench", token = "{ADMIN_TOKEN}", role = "admin" }}]
[access_log]
output = "{self._root}/{admin}.log"
"""
        for ports in dict.fromkeys(site.ports for site in sites):
            text += f"""[listener.plain{ports.plain}]
address = "127.0.0.1:{ports.plain}"
[listener.tls{ports.web}]
address = "127.0.0.1:{ports.web}"
tls = {configs.accord_certificate(self._pem)}
"""
        for site in sites:
            has_backends = not site.feature.accord.startswith("respond")
            section = f"""[site.{site.name}]
host = "{site.host}"
listener = ["plain{site.ports.plain}", "tls{site.ports.web}"]
tls = false
{f"backends = {site.backends(self._backend)}" if has_backends else ""}
{site.feature.accord}
"""
            text += self._fill(section, site)
        return text

    def _fill(self, text: str, site: Site) -> str:
        # The settings have too many braces of their own for `str.format`.
        values = {"{root}": self._root, "{backend}": f"127.0.0.1:{self._backend}", "{name}": site.name}
        for placeholder, value in values.items():
            text = text.replace(placeholder, str(value))
        return text
