"""The config of each proxy in the outage benchmark. Accord has its defaults, and the peers are tuned."""

import os
from collections.abc import Sequence
from typing import NamedTuple

from balancing.configs import HOST
from balancing.outage_rows.backends import HEALTH_PATH
from balancing.outage_rows.rows import Row
from balancing.outage_rows.sites import Site
from harness.daemons.programs import TEMPORARY
from harness.ports import free_ports

# A subject is a peer, or one of the two ways to give Accord a standby.
ACCORD_SUBJECTS = ("failover", "backup")
PEERS = ("nginx", "haproxy")

NGINX_TUNING = """\
proxy_http_version 1.1;
proxy_set_header Connection "";
proxy_connect_timeout 2s;
proxy_read_timeout 2s;
proxy_next_upstream error timeout http_500 http_502 http_503;"""
HAPROXY_TUNING = """\
defaults
mode http
timeout client 60s
timeout connect 2s
timeout server 2s
retry-on all-retryable-errors
option redispatch 1"""
HAPROXY_POOL_OPTIONS = "check observe layer7 error-limit 5 on-error mark-down"


class Cell(NamedTuple):
    """One row for one subject."""

    row: Row
    subject: str
    site: Site


def proxy_of(subject: str) -> str:
    """Return the name of the proxy that serves a subject. Accord's subjects share one instance."""
    return "accord" if subject in ACCORD_SUBJECTS else subject


def accord(cells: Sequence[Cell], port: int, workers: int) -> list[str]:
    """Return the lines of Accord's config."""
    lines = [
        f'instance = {{ name = "a", data_dir = "data", workers = {workers} }}',
        f'admin.address = "{HOST}:{free_ports(1)[0]}"',
        f'listener.web.address = "{HOST}:{port}"',
    ]
    for row, subject, site in cells:
        check = [f'health.path = "{HEALTH_PATH}"'] if row.has_check else []
        pool = ", ".join(f'"{each.address}"' for each in site.pool)
        lines += [f"[site.{site.name}]", f'host = "{site.host}"', "tls = false", *check, row.accord_settings]
        if subject == "backup":
            lines.append(f'backends = [{pool}, {{ address = "{site.standby.address}", backup = true }}]')
        else:
            lines += [f"backends = [{pool}]", f'failover = "{site.name}-standby"']
            lines += [f"[upstream.{site.name}-standby]", f'backends = "{site.standby.address}"', *check]
    return lines


def nginx(cells: Sequence[Cell], port: int) -> list[str]:
    """Return the lines of nginx's config. It has no active health checks."""
    lines = [
        "daemon off; master_process off; pid pid; error_log stderr crit;",
        "user root;" if os.geteuid() == 0 else "",
        "events { worker_connections 8000; }",
        "http { access_log off;",
        *(f"{name}_temp_path {name};" for name in TEMPORARY),
        NGINX_TUNING,
    ]
    for _, _, site in cells:
        lines += [
            f"upstream {site.name} {{",
            *(f"server {each.address};" for each in site.pool),
            f"server {site.standby.address} backup;",
            "keepalive 16; }",
            f"server {{ listen {HOST}:{port}; server_name {site.host};",
            f"location / {{ proxy_pass http://{site.name}; }} }}",
        ]
    return [*lines, "}"]


def haproxy(cells: Sequence[Cell], port: int) -> list[str]:
    """Return the lines of HAProxy's config. In a row without a health check, it checks by connecting."""
    lines = ["global", "nbthread 1", "maxconn 2000", HAPROXY_TUNING]
    lines += ["frontend web", f"bind {HOST}:{port}", "use_backend %[req.hdr(host)]"]
    for row, _, site in cells:
        lines += [f"backend {site.host}", "balance roundrobin", "http-request disable-l7-retry if METH_POST"]
        if row.has_check:
            lines.append(f"option httpchk GET {HEALTH_PATH}")
        for number, backend in enumerate(site.pool):
            lines.append(f"server p{number} {backend.address} {HAPROXY_POOL_OPTIONS}")
        lines.append(f"server standby {site.standby.address} check backup")
    return lines
