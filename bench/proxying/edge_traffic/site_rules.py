"""The configs and requests of the rows that compare sites with and without a table or their own logs."""

import json
import random
from typing import Final

from proxying.edge_traffic import configs
from proxying.edge_traffic.browser import Script, http2_script, visit

SITES: Final = 50
SITE_LOGS: Final = "site-logs"
TABLE_SIZES: Final = {"filter-10": 10, "filter-100k": 100_000, "redirects-10": 10, "redirects-100k": 100_000}
SITE_ROWS: Final = (*TABLE_SIZES, SITE_LOGS)


def _hosts(row: str) -> list[str]:
    # No site has the host of the readiness check, which the other listeners would then refuse.
    return [f"s{number}.example.com" for number in range(SITES if row == SITE_LOGS else 1)]


def scripts(row: str, users: int, requests: int) -> list[Script]:
    """Return requests that no table has, for each of the row's sites in turn."""
    hosts = _hosts(row)
    return [
        http2_script(
            [(name, hosts[number % len(hosts)] if name == ":authority" else value) for name, value in headers]
            for number, headers in enumerate(visit(user, ["/1k"] * requests), user)
        )
        for user in range(users)
    ]


def config(row: str, setup: configs.Setup, ports: configs.Ports, name: str, *, enabled: bool) -> str:
    """Return a config whose API listener has the row's sites, with the row's feature if `enabled` is set."""
    text = configs.accord(setup, ports, 1, name, plugins=False)
    certificate = configs.accord_certificate(setup.pem)
    text += f'[listener.api]\naddress = "127.0.0.1:{ports.api}"\ntls = {certificate}\n'
    for number, host in enumerate(_hosts(row)):
        text += f'[site.s{number}]\nhost = "{host}"\nlistener = "api"\n'
        text += f'upstream = "app"\ntls = {certificate}\n'
    if not enabled:
        return text
    if row == SITE_LOGS:
        output = f'site_output = "{setup.directory}/{{site}}.access.log"'
        return text.replace("[access_log]", f"[access_log]\n{output}")
    rng = random.Random(3)
    words = ["".join(rng.choices("abcdefghijklmnopqrstuvwxyz", k=10)) for _ in range(TABLE_SIZES[row])]
    if row.startswith("filter"):
        patterns = json.dumps([f"*{each}Bot*" for each in words])
        return text + f'plugins = {{ use = "header_filter", deny.user-agent = {patterns} }}\n'
    file = setup.directory / "redirects.map"
    file.write_text("".join(f"/old/{each}.html /products/{each};\n" for each in words))
    return text + f'plugins = {{ use = "redirect_map", file = "{file}" }}\n'
