"""`lb check` and `lb import` recognise an HAProxy config, but do not mistake a broken TOML file for one."""

import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from lb.cli.root import lb

ROOT = Path(__file__).resolve().parents[2]
PAGE = "docs/reference/other-proxies.md"
[DOCUMENTED] = re.findall(r"^```haproxy\n(.*?)^```", (ROOT / PAGE).read_text(), re.M | re.S)
SECRET = "tulip-anchor-41"


def errors_of(path, text):
    path.write_text(text)
    result = CliRunner().invoke(lb, ["check", str(path)])
    assert result.exit_code != 0
    return result.output


@pytest.mark.parametrize(
    "text",
    [
        DOCUMENTED,
        DOCUMENTED.replace("\n", "\r\n"),
        f"# Password: {SECRET}\nglobal\n\tlog /dev/log local0\n",
        f"userlist {SECRET}\n  user ann insecure-password {SECRET}\nfrontend web # Public\n  bind :80\n",
        f"listen stats\nbind :8404\nstats auth ann:{SECRET}\n",
        "backend app from base\n  server a 10.0.0.1:80 check\n  http-request set-header Cookie a=b\n",
        "defaults base\n  mode http\n",
    ],
)
def test_an_haproxy_config_gets_the_page_and_is_not_quoted(tmp_path, text):
    output = errors_of(tmp_path / "haproxy.cfg", text)

    assert "this is an HAProxy config" in output
    assert PAGE in output
    assert "invalid TOML" not in output
    assert SECRET not in output


@pytest.mark.parametrize(
    "text",
    [
        '[site.shop]\nhost = "shop.example.com"\nbackend app\n  server a 10.0.0.1:80\n',
        'site.shop.host = "shop.example.com"\nbackend app\n',
        '[site shop]\nhost = "shop.example.com"\nlisten 80\n',
        'site.a.route.b.respond.body = """\nglobal\ndefaults\n',
        "[instance]\nglobal\n",
        "backend = app\n",
        "listen 80;\n",
        "global:\n  checkNewVersion: false\n",
    ],
)
def test_a_broken_file_gets_its_syntax_error_whatever_its_name(tmp_path, text):
    output = errors_of(tmp_path / "haproxy.cfg", text)

    assert "invalid TOML" in output
    assert "HAProxy config" not in output


@pytest.mark.parametrize("kind", ["haproxy", "nginx"])
def test_importing_an_haproxy_config_gets_the_page(tmp_path, kind):
    path = tmp_path / "haproxy.cfg"
    path.write_text(f"{DOCUMENTED}listen stats\n    stats auth ann:{SECRET}\n")

    result = CliRunner().invoke(lb, ["import", kind, str(path)])

    assert result.exit_code != 0
    assert PAGE in result.output
    assert SECRET not in result.output
