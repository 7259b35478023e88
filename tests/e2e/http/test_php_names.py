"""Whatever name PHP reads as that of a protecting route, Accord does not forward."""

from collections.abc import Iterator
from itertools import product
from pathlib import Path

import pytest

from e2e.conftest import Shared
from harness.daemons.daemon import ask, free_ports
from harness.daemons.programs import Server, serving
from harness.needs import program

SCRIPT = """<?php
echo isset($_GET['a_b']) || isset($_COOKIE['a_b']) || isset($_SERVER['HTTP_A_B']) ? 'seen' : 'unseen';
"""
CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
upstream = "php"
[upstream.php]
backends = ["127.0.0.1:PHP"]
underscores_in_headers = true
[route.query]
query = { a_b = "*" }
respond = { status = 403 }
[route.cookie]
cookie = { a_b = "*" }
respond = { status = 403 }
[route.header]
header = { A-B = "*" }
respond = { status = 403 }
"""


def requests() -> Iterator[tuple[str, dict[str, str]]]:
    """Yield targets and headers with many spellings that resemble the protected name."""
    for before, between, after in product(["", "+", "x"], [*"_.+[", "%20"], ["", "[]", "[x]y", "%00", "x"]):
        name = f"{before}a{between}b{after}"
        yield f"/?{name}=1", {}
        yield "/", {"Cookie": f"first=1; {name.replace('+', ' ')}=1"}
    yield "/", {"Cookie": "a_b"}
    for between in "-_.x":
        yield "/", {f"a{between}b": "1"}


@pytest.mark.needs("php")
def test_no_spelling_reaches_php_under_the_protected_name(shared: Shared, tmp_path: Path) -> None:
    [port] = free_ports(1)
    (tmp_path / "index.php").write_text(SCRIPT)
    php = Server(
        [program("php"), "-n", "-S", f"127.0.0.1:{port}", str(tmp_path / "index.php")], port, tmp_path
    )
    outcomes = set()

    with serving(php):
        proxy = shared(CONFIG.replace("PHP", str(port)))
        for target, headers in requests():
            direct = ask(port, target, fields=headers).text
            response = proxy.ask(target, fields=headers)
            assert response.text != "seen", (target, headers)
            outcomes.add((direct, response.status))

    # The exact name gets the route's response, other spellings get 400, and unrelated names pass.
    assert {("seen", 403), ("seen", 400), ("unseen", 200)} <= outcomes
