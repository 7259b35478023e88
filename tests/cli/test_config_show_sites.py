"""`lb config show` prints sites as they were written, or expanded."""

import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from harness.worker_config import build_worker_config
from lb.cli.root import lb
from lb.config.load import load

SITES = """
[site.shop]
host = "example.com"
redirect_from = "www.example.com"
backends = "127.0.0.1:8000"
health.path = "/"
cache = true
body_max = "1MiB"
deny = "/.git/"
plugins = ["compress", { use = "ip_filter", allow = "10.0.0.0/8", id = "office" }]
route.api = { path = "/api/", cache = false, skip = ["office", "maintenance"] }
route.slow = { path = "/slow/", response_timeout = "5m" }

[site.plain]
host = "plain.example.com"
tls = false
respond.status = 444
"""
SECRET = "marker-0123456789-abcdef-0123456789"


def show(path: Path, *options: str) -> str:
    result = CliRunner().invoke(lb, ["config", "show", "-c", str(path), *options])
    assert result.exit_code == 0, result.stderr
    return result.stdout


@pytest.mark.parametrize(
    "listeners",
    [
        "",
        'listener.a.address = ":80"\nlistener.b = { address = ":443", tls = true }',
        'listener.a.address = ":80"\nlistener.b = { address = ":443", tls.acme = "other.example.com" }',
    ],
)
def test_output_is_an_equivalent_config(tmp_path: Path, listeners: str) -> None:
    written, shown = tmp_path / "lb.toml", tmp_path / "shown.toml"
    written.write_text(listeners + SITES)

    shown.write_text(show(written))

    assert "[site.shop.route.api]" in shown.read_text()
    before, after = (load(str(each), {}).config for each in (written, shown))
    assert build_worker_config(after, "a", "via").routes == build_worker_config(before, "a", "via").routes
    assert (after.listener, after.upstream) == (before.listener, before.upstream)


def test_expanded_output_is_flat_and_warns_against_its_use(tmp_path: Path) -> None:
    (tmp_path / "lb.toml").write_text(SITES)

    text = show(tmp_path / "lb.toml", "--expanded")

    tree = tomllib.loads(text)
    assert text.startswith("# The sites are expanded for reading only.")
    assert "site" not in tree
    assert list(tree["listener"]) == ["http", "https"]
    assert (tree["route"]["shop.slow"]["body_max"], tree["route"]["shop.slow"]["upstream"]) == (
        "1MiB",
        "shop",
    )


@pytest.mark.parametrize("options", [[], ["--expanded"], ["-o", "json"]])
def test_secrets_in_sites_are_masked(tmp_path: Path, options: list[str]) -> None:
    jwt = f'{{ use = "jwt", algorithms = "HS256", secret = "{SECRET}" }}'
    (tmp_path / "lb.toml").write_text(f"""
        [site.shop]
        host = "example.com"
        respond.status = 200
        plugins = [{jwt}, {{ use = "sticky", secret = "{SECRET}" }}]
        route.a = {{ path = "/a", skip = "jwt", plugins = {jwt}, header.authorization = "{SECRET}" }}
        [site.shop.route.b]
        path = "/b"
        skip = "jwt"
        plugins = {{ use = "forward_auth", url = "http://a/?token={SECRET}" }}
    """)

    text = show(tmp_path / "lb.toml", *options)

    assert "HS256" in text
    assert "marker" not in text
