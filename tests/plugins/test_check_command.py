"""`lb plugin test` exercises every built-in plugin, including those that open connections."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from lb.cli.root import lb

PLUGIN_DIR = Path(__file__).parents[2] / "plugins"
HASH = "$2b$04$SN0izNPKYBm.w1ANKU/gtOCxF.wHhjOIKNLdcdspW8IdyLAGJ7LDm"  # The bcrypt hash of `x`.
CLOSED_URL = 'url = "http://127.0.0.1:1/"'
RAISES = """
from lb.plugin import Plugin


class Raises(Plugin[None]):
    name = "raises"

    def on_request(self, req):
        raise RuntimeError("no such luck")
"""


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("basic_auth", f'users = {{ a = "{HASH}" }}'),
        ("compress", ""),
        ("cors", 'origins = "https://a.example"'),
        ("fault", 'abort = "50%"\ndelay_share = "50%"\ndelay = "1ms"'),
        ("forward_auth", CLOSED_URL),
        ("headers", 'response = { set = { x-a = "{id} {backend}" } }'),
        ("ip_filter", 'deny = "10.0.0.0/8"'),
        ("jwt", 'algorithms = "RS256"\njwks_url = "http://127.0.0.1:1/"'),
        ("mirror", CLOSED_URL),
        ("rate_limit", 'rate = "10/s"'),
        ("redirect", "https = true"),
        ("request_id", 'accept = true\nformat = "uuid"'),
        ("rewrite", 'strip_prefix = "/a"\nadd_prefix = "/b"'),
        ("sticky", 'secret = "a secret of some length"'),
    ],
)
def test_builtin_plugins_pass_the_check(name: str, settings: str) -> None:
    command = ["plugin", "test", str(PLUGIN_DIR / f"{name}.py"), "--settings", settings]

    done = CliRunner().invoke(lb, command)

    assert done.exit_code == 0, done.output
    assert f"plugin {name}: ok" in done.output


def test_plugin_exception_is_reported_with_its_line(tmp_path: Path) -> None:
    file = tmp_path / "raises.py"
    file.write_text(RAISES)

    done = CliRunner().invoke(lb, ["plugin", "test", str(file)])

    assert done.exit_code == 3, done.output
    assert "no such luck" in done.output
    assert f"{file}:9" in done.output
    assert "Traceback" not in done.output


def test_plugins_can_be_listed_with_a_broken_config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("lb.toml").write_text("[route.a]\nrate_limit = '1/s'")

    done = CliRunner().invoke(lb, ["plugin", "list"])

    assert done.exit_code == 0
    assert "rate_limit" in done.stdout
    assert "lb.toml has errors" in done.stderr
    assert CliRunner().invoke(lb, ["plugin", "list", "-c", "lb.toml"]).exit_code == 3
