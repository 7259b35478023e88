"""The config of each proxy in the balancing benchmark."""

import argparse
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from balancing.scenarios import Row, idle_streams, long_polls, many_long_polls
from harness.daemons.daemon import free_ports
from harness.daemons.programs import TEMPORARY

APPS = Path(__file__).resolve().parent / "apps"
# A run needs hundreds of ports. On its own loopback address, no other program takes them meanwhile.
HOST = f"127.2.{os.getpid() // 250 % 250}.{1 + os.getpid() % 250}"


class Contender(NamedTuple):
    """A proxy with its settings, which is written as PROGRAM[:VARIANT][@INSTANCESxWORKERS]."""

    program: str
    variant: str
    instances: int
    workers: int

    @classmethod
    def parse(cls, text: str) -> Contender:
        """Parse a command-line argument."""
        found = re.fullmatch(r"(accord|nginx|haproxy)(?::(\w+))?(?:@([1-9]\d*)x([1-9]\d*))?", text)
        if found is None or (found[1] != "accord" and found[2] not in (None, "least", "tuned")):
            raise argparse.ArgumentTypeError(f"{text} is not a proxy, such as nginx or haproxy:tuned@3x4")
        return cls(found[1], found[2] or "", int(found[3] or 1), int(found[4] or 4))

    def __str__(self) -> str:
        name = f"{self.program}:{self.variant}" if self.variant else self.program
        shape = f"{self.instances}x{self.workers}"
        return name if shape == "1x4" else f"{name}@{shape}"


class BackendSettings(NamedTuple):
    """What a config says about a backend."""

    port: int
    weight: int
    limit: int  # The most requests at once, or 0.


class Site:
    """The listeners and backends with which one contender serves one run of a row."""

    def __init__(self, row: Row, contender: Contender) -> None:
        is_tuned = contender.variant == "tuned"
        is_weighted = (row.weighted or is_tuned) and len(set(row.slots)) > 1
        self.row = row
        self.ports = free_ports(contender.instances)
        self.name = f"site{self.ports[0]}"
        # No operator would set a tight limit or timeout for long-lived requests.
        self.is_tight = is_tuned and row.extra not in (long_polls, many_long_polls, idle_streams)
        self.backends = [
            BackendSettings(port, slots if is_weighted else 1, slots if self.is_tight else row.limit)
            for port, slots in zip(free_ports(len(row.slots)), row.slots, strict=True)
        ]


@dataclass(frozen=True)
class Instance:
    """One of a contender's instances."""

    contender: Contender
    index: int
    sites: Sequence[Site]
    cluster_port: int
    member_ports: Sequence[int]  # The ports at which the instances reach each other.


def accord(instance: Instance) -> list[str]:
    """Return the lines of Accord's config."""
    contender = instance.contender
    lines = [
        f'instance = {{ name = "n{instance.index}", data_dir = "data", workers = {contender.workers} }}',
        f'admin.address = "{HOST}:{free_ports(1)[0]}"',
    ]
    if contender.instances > 1:
        lines += [
            "[cluster]",
            f'address = "{HOST}:{instance.cluster_port}"',
            'secret = "only-for-this-benchmark-0123456789"',
            *(f'members.n{index} = "{HOST}:{port}"' for index, port in enumerate(instance.member_ports)),
        ]
        if contender.variant == "local":
            lines.append("share_load = false")
    for site in instance.sites:
        lines += [f"[listener.{site.name}]", f'address = "{HOST}:{site.ports[instance.index]}"']
        if site.row.server == "php-fpm":
            lines += [f"[route.{site.name}]", f'listener = "{site.name}"', f'files = "{APPS}"']
        lines += [f'upstream = "{site.name}"', *_accord_upstream(site, contender.variant)]
    return lines


def _accord_upstream(site: Site, variant: str) -> list[str]:
    backends = (f'{{ address = "{HOST}:{each.port}", weight = {each.weight} }}' for each in site.backends)
    lines = [f"[upstream.{site.name}]", f"backends = [{', '.join(backends)}]"]
    if site.row.server == "php-fpm":
        lines.append('protocol = "fastcgi"')
    if site.row.hot:
        lines += ['balance = "hash"', 'hash_by = "header:key"']
    elif variant == "plain":
        lines += ['balance = "round_robin"', "outlier.errors = 0"]
    elif variant not in ("", "local", "tuned"):
        lines.append(f'balance = "{"least_requests" if variant == "least" else variant}"')
    if not site.row.hot and (limit := max(each.limit for each in site.backends)):
        queue = f'queue = 1000, queue_timeout = "{site.row.queue_timeout:g}s"'
        lines.append(f"limits = {{ requests_per_backend = {limit}, {queue} }}")
    if site.row.checked:
        lines.append('health = { path = "/health", interval = "2s" }')
    if site.is_tight:
        lines.append('timeouts.response_header = "5s"')
    if variant == "tuned":
        lines.append("retries.statuses = [500, 503]")
        lines.append("hash_load_factor = 1.25" if site.row.hot else 'slow_start = "10s"')
    return lines


def nginx(instance: Instance) -> list[str]:
    """Return the lines of nginx's config."""
    variant = instance.contender.variant
    lines = [
        f"daemon off; pid pid; worker_processes {instance.contender.workers};",
        "events { worker_connections 8192; }",
        "http { access_log off;",
        *(f"{name}_temp_path {name};" for name in TEMPORARY),
        f"fastcgi_param SCRIPT_FILENAME {APPS}/index.php; fastcgi_param REQUEST_METHOD $request_method;",
    ]
    if variant == "tuned":
        lines.append('proxy_http_version 1.1; proxy_set_header Connection "";')
    for site in instance.sites:
        module, scheme = ("fastcgi", "") if site.row.server == "php-fpm" else ("proxy", "http://")
        lines += _nginx_upstream(site, variant)
        lines.append(f"server {{ listen {HOST}:{site.ports[instance.index]} reuseport;")
        if variant == "tuned":
            lines.append(f"{module}_next_upstream error timeout http_500 http_503;")
            lines.append(f"{module}_next_upstream_tries 2;")
        if site.is_tight:
            lines.append(f"{module}_read_timeout 5s;")
        lines.append(f"location / {{ {module}_pass {scheme}{site.name}; }} }}")
    return [*lines, "}"]


def _nginx_upstream(site: Site, variant: str) -> list[str]:
    lines = [f"upstream {site.name} {{"]
    if site.row.hot:
        lines.append("hash $http_key consistent;")
    elif variant:
        lines.append("least_conn;")
    if variant:
        lines.append(f"zone {site.name} 256k;")
    failures = 5 if variant == "tuned" else 1
    lines += [
        f"server {HOST}:{each.port} weight={each.weight} max_fails={failures};" for each in site.backends
    ]
    if variant == "tuned":
        lines.append("keepalive 32;")
    return [*lines, "}"]


HAPROXY_DEFAULTS = f"""\
fcgi-app php
docroot {APPS}
set-param SCRIPT_FILENAME {APPS}/index.php
no option keep-conn
defaults
mode http
timeout connect 3s
timeout client 75s
timeout server 60s
timeout queue 10s"""
HAPROXY_TUNING = """\
retries 1
option redispatch 1
retry-on conn-failure 500 503 response-timeout
http-request disable-l7-retry if METH_POST
hash-balance-factor 125
default-server check inter 10s observe layer7 error-limit 5 on-error mark-down slowstart 10s"""


def haproxy(instance: Instance) -> list[str]:
    """Return the lines of HAProxy's config."""
    variant = instance.contender.variant
    lines = ["global", f"nbthread {instance.contender.workers}", "maxconn 8000", HAPROXY_DEFAULTS]
    for site in instance.sites:
        lines += [f"listen {site.name}", f"bind {HOST}:{site.ports[instance.index]}"]
        if site.is_tight:
            lines.append("timeout server 5s")
        if site.row.hot:
            lines += ["balance hdr(key)", "hash-type consistent"]
        elif variant:
            lines.append("balance leastconn")
        if variant == "tuned":
            lines.append(HAPROXY_TUNING)
        options = "check inter 2s" if site.row.checked else ""
        if site.row.server == "php-fpm":
            lines.append("use-fcgi-app php")
            options += " proto fcgi"
        else:
            lines.append("option httpchk GET /health")
        for port, weight, limit in site.backends:
            maxconn = 0 if site.row.hot else limit
            lines.append(f"server s{port} {HOST}:{port} weight {10 * weight} maxconn {maxconn} {options}")
    return lines
