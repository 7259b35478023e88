"""
Compare Accord with nginx and HAProxy on everyday sites: behind a CDN, with a login, and with PHP's files.

    python bench/proxying/visitors.py --lb out/compiled/venv/bin/lb     # all rows, about four minutes
    python bench/proxying/visitors.py --rows auth-url,auth-upstream --also base=old/bin/lb

The setup and the client are those of `edge.py`. bench/README.md explains the rows.
"""

import base64
import contextlib
import itertools
import random
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from ipaddress import IPv4Address
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import BenchError, run_script

from proxying.edge import format_peer_row, print_rows
from proxying.edge_traffic import configs
from proxying.edge_traffic.browser import HOST, Header, Script, http2_script, visit
from proxying.edge_traffic.client import close, connect, run_scripts
from proxying.edge_traffic.testbed import PEERS, PROXY_CORE, Samples, Server, Testbed, start_nginx_backend
from proxying.stress_rows.testbed import wait_until_idle

CONNECTIONS, STREAMS = 4, 8
REQUESTS = 160  # On each connection, in each round.
WARM_UP_ROUNDS = 4
PAGE_BYTES, FILE_BYTES = 1024, 16 * 1024

BACKEND = """access_log off;
server {{ listen 127.0.0.1:{backend} backlog=4096;
  add_header Cache-Control private; add_header X-Trace $request_id; add_header X-Frame-Options DENY;
  add_header Content-Security-Policy "default-src 'self'; script-src 'nonce-$request_id'";
  location / {{ return 200 {page}; }}
  location /account/ {{ if ($http_remote_user != $cookie_csrftoken) {{ return 403; }} return 200 {page}; }}
  location = /verify {{ add_header Remote-User $cookie_csrftoken;
    add_header Remote-Email $cookie_csrftoken@example.com; return 204; }} }}"""
FORWARDING = """proxy_set_header Host $host; proxy_set_header Connection "";
proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; proxy_set_header X-Forwarded-Proto $scheme;"""
NGINX = """{forwarding}
limit_req_zone $binary_remote_addr zone=rate:10m rate=50r/s;
server {{ listen 127.0.0.1:{ports.web} ssl http2; root {root}/public; {site} }}"""
HAPROXY = """listen web
  bind 127.0.0.1:{ports.web} ssl crt {pem} alpn h2
  http-request set-header X-Forwarded-Proto https
  {site}
"""
ACCORD = """[listener.web]
address = "127.0.0.1:{ports.web}"
tls = {certificate}
trusted_proxies = {trusted}
[listener.plain]
address = "127.0.0.1:{ports.plain}"
[site.shop]
host = "{host}"
{site}
"""

APP = 'backends = "127.0.0.1:{backend}"\n'
PLAIN = {
    "accord": APP,
    "nginx": "location / {{ proxy_pass http://app; }}",
    "haproxy": "server a 127.0.0.1:{backend}",
}
PRODUCTION = {
    "accord": APP
    + """health.path = "/"
limits = {{ requests_per_backend = 32, queue_timeout = "5s" }}
body_max = "20MiB"
plugins = {{ use = "rate_limit", rate = "50/s", burst = 200 }}""",
    "nginx": """set_real_ip_from 127.0.0.1; real_ip_header X-Forwarded-For;
location / {{ limit_req zone=rate burst=200 nodelay; proxy_pass http://app; }}""",
    "haproxy": """http-request set-src hdr(x-forwarded-for) if {{ fc_src 127.0.0.1 }}
  stick-table type ip size 200k expire 10s store http_req_rate(4s)
  http-request track-sc0 src
  http-request deny if {{ sc_http_req_rate(0) gt 400 }}
  server a 127.0.0.1:{backend} maxconn 32 check""",
}
LOGIN = APP + 'plugins.use = "forward_auth"\nplugins.backend_headers = ["Remote-User", "Remote-Email"]\n'
NGINX_LOGIN = """location / {{ auth_request /verify; {forwarding} proxy_pass http://app;
  auth_request_set $user $upstream_http_remote_user; proxy_set_header Remote-User $user;
  auth_request_set $email $upstream_http_remote_email; proxy_set_header Remote-Email $email; }}
location = /verify {{ internal; proxy_pass_request_body off; {forwarding} proxy_pass http://app;
  proxy_set_header X-Forwarded-Host $host; proxy_set_header X-Forwarded-Uri $request_uri;
  proxy_set_header X-Forwarded-Method $request_method; }}"""
AUTH_URL = {"accord": LOGIN + 'plugins.url = "http://127.0.0.1:{backend}/verify"', "nginx": NGINX_LOGIN}
AUTH_UPSTREAM = {
    "accord": LOGIN + 'plugins.upstream = "checks"\nplugins.path = "/verify"\n[upstream.checks]\n' + APP,
    "nginx": NGINX_LOGIN,
}
STATIC = {"accord": 'files = "{root}/public"', "nginx": ""}
# No request runs a script, so PHP itself is not needed.
PHP = 'files = "{root}/public"\nbackends = "unix:{root}/php.sock"\nprotocol = "fastcgi"\n'
NGINX_PHP = r"""location / {{ try_files $uri $uri/ /index.php$is_args$args; }} location ~ /\. {{ deny all; }}
location ~ \.php(/|$) {{ fastcgi_pass unix:{root}/php.sock; }}"""
WORDPRESS = {
    "accord": PHP
    + """route.ajax = {{ path = "=/wp-admin/admin-ajax.php", skip = "ip_filter" }}
route.admin.path = ["/wp-admin/", "/wp-login.php"]
route.admin.plugins = {{ use = "ip_filter", allow = "192.0.2.0/24" }}""",
    "nginx": r"location ~ ^/(wp-admin/|wp-login\.php) {{ deny all; }}" + NGINX_PHP,
}
DRUPAL_DENIED = (
    r"^/sites/[^/]+/(private/|files/(config_|php/|private/))",
    r"/composer\.(json|lock)$",
    r"^/(core|modules|profiles|sites|themes)/.*\.(engine|inc|install|module|po|profile|sh|theme|twig|yml)$",
    r"(\.(bak|orig|save|sql|swo|swp)|~)$",
)
DRUPAL = {
    "accord": PHP + 'deny = ["/vendor/", ' + ", ".join(f"'~{each}'" for each in DRUPAL_DENIED) + "]",
    "nginx": "location ^~ /vendor/ {{ deny all; }}"
    + "".join("location ~ " + each + " {{ deny all; }}" for each in DRUPAL_DENIED)
    + NGINX_PHP,
}


@dataclass(frozen=True)
class Row:
    """One row of the table."""

    title: str
    target: float | None  # The limit for the ratio of Accord to the better peer.
    site: dict[str, str]  # The site's config for each program that has the feature.
    directory: str
    files: int = 0  # Without files, every request has a new path.
    new_share: float = 0.0  # The share of the requests that are the first for a further file.
    is_behind_cdn: bool = False
    is_sequential: bool = False  # One request is sent at a time, and the proxies may use every core.
    is_memory: bool = False  # The row shows the worker's memory after the last round.

    def path(self, number: int) -> str:
        """Return the URL path of a numbered file or page."""
        return (
            f"{self.directory}/{number % 12}/photo-{number}.jpg"
            if self.files
            else f"{self.directory}/{number}"
        )


DRUPAL_IMAGES = "/sites/default/files/styles/medium/public"
ROWS = {
    "browsers": Row("Browsers with 1 KB of cookies, 1 KiB", None, PLAIN, "/items"),
    "production-cdn": Row(
        "The same behind a CDN, with limits", 1.85, PRODUCTION, "/items", is_behind_cdn=True
    ),
    "auth-url": Row("forward_auth with url", 2.5, AUTH_URL, "/account"),
    "auth-upstream": Row("forward_auth with upstream", 2.9, AUTH_UPSTREAM, "/account"),
    "static-files": Row("Static site, one of 10,000 images", 1.5, STATIC, "/images", 10_000),
    "static-alone": Row("The same, one request at a time", 2, STATIC, "/images", 10_000, is_sequential=True),
    "static-memory": Row("The same, the worker's memory", None, STATIC, "/images", 10_000, is_memory=True),
    "static-new": Row("Static site, 70 % new images", 1.8, STATIC, "/images", 2000, new_share=0.7),
    "wordpress-files": Row(
        "WordPress, one of 10,000 images", 1.5, WORDPRESS, "/wp-content/uploads/2026", 10_000
    ),
    "wordpress-assets": Row("WordPress, one of 200 assets", 2, WORDPRESS, "/wp-content/uploads/2026", 200),
    "drupal-files": Row("Drupal, one of 10,000 images", 1.5, DRUPAL, DRUPAL_IMAGES, 10_000),
    "drupal-new": Row("Drupal, 70 % new images", 1.8, DRUPAL, DRUPAL_IMAGES, 2000, new_share=0.7),
}


def configure(testbed: Testbed, row: Row, backend: int) -> list[Server]:
    """Return the proxies that have a row's feature, unstarted."""
    values = {
        "root": testbed.directory,
        "host": HOST,
        "pem": testbed.setup.pem,
        "certificate": configs.accord_certificate(testbed.setup.pem),
        "backend": backend,
        "forwarding": FORWARDING,
        "trusted": '["127.0.0.1"]' if row.is_behind_cdn else "[]",
    }
    templates = {"nginx": NGINX, "haproxy": HAPROXY, "accord": ACCORD}
    proxies = []
    for name in testbed.names:
        site, ports = row.site.get(name if name in PEERS else "accord"), configs.Ports()
        if site is not None:
            text = configs.site_config(name, templates, ports, values | {"site": site.format(**values)})
            proxies.append(testbed.server(name, ports, text))
    return proxies


def start_backend(root: Path, stack: contextlib.ExitStack) -> int:
    """Start the application, which is also the authentication service, and return its port."""
    port = configs.low_port()
    start_nginx_backend(root, "origin", BACKEND.format(backend=port, page="x" * PAGE_BYTES), port, stack)
    return port


def write_files(public: Path, row: Row, rounds: int, rng: random.Random) -> None:
    """Create a row's images, which stay in the page cache, and a fallback script."""
    new_files = (WARM_UP_ROUNDS + rounds) * CONNECTIONS * REQUESTS if row.new_share else 0
    for name in ["/index.php", *map(row.path, range(row.files + new_files))]:
        path = public / name[1:]
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(rng.randbytes(FILE_BYTES))


def choose_paths(row: Row, rng: random.Random) -> Iterator[str]:
    """Yield the paths of a row's requests."""
    new_files = itertools.count(row.files)
    while True:
        is_new = rng.random() < row.new_share
        yield row.path(next(new_files) if is_new else rng.randrange(row.files or 10**9))


def build_script(row: Row, paths: Iterator[str], rng: random.Random) -> Script:
    """Return the requests of one connection. Those from a CDN each have another visitor."""
    requests: list[list[Header]] = []
    while len(requests) < REQUESTS:
        visitor = rng.getrandbits(24)
        extra = [("cookie", "token=" + base64.urlsafe_b64encode(rng.randbytes(450)).decode())]
        if row.is_behind_cdn:
            extra.append(("x-forwarded-for", str(IPv4Address("10.0.0.0") + visitor)))
        for headers in visit(visitor, [""] * (1 if row.is_behind_cdn else REQUESTS)):
            path = next(paths)
            requests.append([(name, path if name == ":path" else value) for name, value in headers] + extra)
    return http2_script(requests)


def request_every_file(proxy: Server, row: Row) -> None:
    """Request the known files, because a first request costs several times as much as a later one."""
    paths = [row.path(number) for number in range(row.files)] * (1 if row.new_share else 2)
    for at in range(0, len(paths), REQUESTS):
        headers = next(visit(0, [""]))
        requests = [
            [(name, path if name == ":path" else value) for name, value in headers]
            for path in paths[at : at + REQUESTS]
        ]
        cost(proxy, replace(row, is_sequential=False), [http2_script(requests)])


def cost(proxy: Server, row: Row, scripts: list[Script]) -> float:
    """Send each script on a new connection, and return the CPU microseconds per request."""
    clients = connect(proxy.ports.web, "h2", len(scripts))
    try:
        before, size = proxy.cpu_seconds(), FILE_BYTES if row.files else PAGE_BYTES
        concurrency, streams = (1, 1) if row.is_sequential else (len(scripts), STREAMS)
        count = run_scripts(clients, scripts, concurrency, size, (streams, streams))
        return (proxy.cpu_seconds() - before) * 1e6 / count
    finally:
        close(clients)


def measure(testbed: Testbed, row: Row, backend: int, rounds: int) -> Samples:
    """Start the proxies of a row, and return each one's CPU microseconds per request in each round."""
    rng = random.Random(1)
    write_files(testbed.directory / "public", row, rounds, rng)
    paths = choose_paths(row, rng)
    with contextlib.ExitStack() as stack:
        core = None if row.is_sequential else PROXY_CORE
        proxies = [stack.enter_context(each.running(core)) for each in configure(testbed, row, backend)]
        first = build_script(row, itertools.repeat(row.path(0)), rng)[:1]
        for proxy in proxies:
            for _ in proxy.attempts(0.2):
                with contextlib.suppress(OSError, BenchError):
                    cost(proxy, row, [first])
                    break
        for proxy in proxies:
            request_every_file(proxy, row)
            wait_until_idle(proxy)
        samples: Samples = {proxy.name: [] for proxy in proxies}
        for _ in range(WARM_UP_ROUNDS + rounds):
            scripts = [build_script(row, paths, rng) for _ in range(CONNECTIONS)]
            for proxy in rng.sample(proxies, len(proxies)):
                samples[proxy.name].append(cost(proxy, row, scripts))
        if row.is_memory:
            return {proxy.name: [proxy.worker_rss_kib() / 1024] for proxy in proxies}
    return {name: values[WARM_UP_ROUNDS:] for name, values in samples.items()}


def format_row(name: str, samples: Samples, builds: list[str]) -> str:
    """Return a Markdown row, whose last cell names the better peer."""
    row = ROWS[name]
    title = f"{row.title}: {'MiB' if row.is_memory else 'µs per request'}"
    return format_peer_row(name, title, row.target, samples, builds)


def main() -> int:
    """Run the benchmark, and print each row when it is complete."""
    print_rows(
        __doc__ or "", ROWS, start_backend, measure, format_row, protocols="TLS 1.3, HTTP/2", rounds=21
    )
    return 0


if __name__ == "__main__":
    run_script(main)
