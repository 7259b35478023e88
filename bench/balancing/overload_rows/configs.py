"""The config of each proxy in the overload benchmark."""

from collections.abc import Sequence

from balancing.configs import APPS, HAPROXY_DEFAULTS, HOST
from balancing.overload_rows.rows import PATHS, Row
from harness.daemons.daemon import free_ports

TUNED_QUEUE_TIMEOUT = "1s"


class Site:
    """The ports with which one contender serves one row."""

    def __init__(self, name: str, row: Row) -> None:
        self.name = name
        self.row = row
        self.ports = free_ports(row.instances)
        self.backends = free_ports(row.backends)


def accord(sites: Sequence[Site], instance: int, workers: int) -> list[str]:
    """Return the lines of the config of the Accord instance with this index."""
    lines = [
        f'instance = {{ data_dir = "data", workers = {workers} }}',
        f'admin.address = "{HOST}:{free_ports(1)[0]}"',
    ]
    for site in sites:
        is_php = site.row.server == "php-fpm"
        route = [f'listener = "{site.name}"', f'upstream = "{site.name}"']
        if is_php:
            route.append(f'files = "{APPS}"')
        lines += [f"[listener.{site.name}]", f'address = "{HOST}:{site.ports[instance]}"']
        lines += [f"[route.{site.name}]", *route]
        if site.row.important:
            lines += [f"[route.{site.name}-high]", *route]
            lines += [f'path = "{PATHS["important"]}"', 'importance = "high"']
        lines += [f"[upstream.{site.name}]", f"backends = {[f'{HOST}:{port}' for port in site.backends]}"]
        if is_php:
            lines.append('protocol = "fastcgi"')
    return lines


def haproxy(sites: Sequence[Site], instance: int, *, is_tuned: bool) -> list[str]:
    """Return the lines of the config of the HAProxy instance with this index."""
    lines = ["global", "nbthread 1", "maxconn 8000", HAPROXY_DEFAULTS]
    for site in sites:
        lines += [f"listen {site.name}", f"bind {HOST}:{site.ports[instance]}"]
        options = ""
        if site.row.server == "php-fpm":
            lines.append("use-fcgi-app php")
            options += " proto fcgi"
        if is_tuned:
            lines.append(f"timeout queue {TUNED_QUEUE_TIMEOUT}")
            options += f" maxconn {site.row.real_slots}"
            if site.row.important:  # The lowest class goes first.
                lines.append(f"http-request set-priority-class int(-1) if {{ path {PATHS['important']} }}")
        lines += [f"server s{port} {HOST}:{port}{options}" for port in site.backends]
    return lines
