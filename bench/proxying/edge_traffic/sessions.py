"""A site that requires a login with `oidc` and has one access rule, and browsers that are logged in."""

import time
from collections.abc import Iterator
from pathlib import Path

from common.oidc_session import SETTINGS, session_cookie
from common.proxy_configs import BenchError

from proxying.edge_traffic import configs
from proxying.edge_traffic.browser import HOST, Header, Script, http2_script, visit

DISCOVERY_S_MAX = 600.0  # Valgrind is slow.


def listener(setup: configs.Setup, ports: configs.Ports, *, plugins: bool) -> str:
    """Return the config of the API listener, with or without the two plugins."""
    text = f"""
[listener.api]
address = "127.0.0.1:{ports.api}"
upstream = "app"
tls = {configs.accord_certificate(setup.pem)}
"""
    for name, settings in SETTINGS.items() if plugins else ():
        text += f'[[listener.api.plugins]]\nuse = "{name}"\n{"".join(toml_lines(settings))}'
    return text


def toml_lines(settings: dict[str, object], above: str = "") -> Iterator[str]:
    """Yield a line for each setting. `above` is the start of every key."""
    for key, value in settings.items():
        if isinstance(value, dict):
            yield from toml_lines(value, f"{above}{key}.")
        else:
            yield f"{above}{key} = {value!r}\n"


def wait_for_discovery(log: Path) -> None:
    """Wait until a worker has tried to reach the provider, so that its imports are not measured."""
    deadline = time.monotonic() + DISCOVERY_S_MAX
    while "oidc: login with" not in (text := log.read_text()):
        if time.monotonic() > deadline or "Traceback" in text:
            raise BenchError(f"the oidc plugin did not start:\n{text}")
        time.sleep(0.1)


def script(user: int, requests: int) -> Script:
    """Return the requests of one user. As in a browser, the other cookies change from page to page."""
    cookie: Header = ("cookie", session_cookie(user, HOST, "https"))
    return http2_script([*headers[:-2], cookie, *headers[-2:]] for headers in visit(user, ["/1k"] * requests))
