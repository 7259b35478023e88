"""`runtime_hosts.own_backends` in the config, the admin API and the CLI."""

from __future__ import annotations

from pathlib import Path

import pytest
from admin_harness import AdminHarness

from admin.test_sites import configure, run
from lb.config.load import ConfigErrors, load

CONFIG = """
listener.web.address = "127.0.0.1:8080"
route.flat = { host = "flat.example.org", respond.status = 404 }

[site.app]
runtime_hosts = { allow = "*.example.org", own_backends = true }
tls = false
"""
TOKENS = """
[admin]
tokens = [
{ name = "one", token = "one-0123456789abcdef01234567", role = "register", upstreams = "app", sites = "app" },
{ name = "two", token = "two-0123456789abcdef01234567", role = "register", upstreams = "app", sites = "app" },
{ name = "old", token = "old-0123456789abcdef01234567", role = "register", upstreams = "app" },
]
"""


def test_label_has_the_authority_of_its_token(admin_api: AdminHarness) -> None:
    configure(admin_api, CONFIG + TOKENS)

    def register(token: str, host: str) -> int:
        body = {"address": "10.0.0.1:80", "ttl": "15s", "labels": {"host": host}}
        authorization = f"Bearer {token}-0123456789abcdef01234567"
        path = f"/v1/upstreams/app/backends/{token}"
        return admin_api.ask("PUT", path, body, Authorization=authorization).status

    assert register("one", "blog.example.org") == 201
    assert register("two", "BLOG.example.org.") == 409
    assert register("two", "flat.example.org") == 422
    assert register("two", "shop.example.net") == 422
    assert register("old", "shop.example.org") == 403
    assert list(admin_api.instance.store.registry.hosts) == ["blog.example.org"]


def test_commands_show_the_backends_of_one_name(admin_api: AdminHarness) -> None:
    configure(admin_api, CONFIG)

    def output(command: str) -> str:
        return run(admin_api, *command.split()).output

    output("backend add app 10.9.0.1:80 --label host=blog.example.org")
    output("backend add app 10.9.0.2:80 --label host=shop.example.org")
    assert "must name the host" in output("backend add app 10.9.0.3:80")
    assert "routes flat.example.org" in output("backend set app 10.9.0.2:80 --label host=flat.example.org")
    for command in ("host show blog.example.org", "explain http://blog.example.org:8080/"):
        assert ("10.9.0.1:80" in output(command), "10.9.0.2:80" in output(command)) == (True, False)
    assert "blog.example.org  10.9.0.1:80" in output("backend list app")

    output("backend remove app 10.9.0.1:80 --force")
    assert "unless it gets a backend" in output("host show blog.example.org")
    assert "the host has no backends" in output("explain http://blog.example.org:8080/")


@pytest.mark.parametrize(
    ("extra", "problem"),
    [
        ('host = "app.example.net"', "cannot be combined with host"),
        ('backends = "10.0.0.1:80"', "cannot be combined with backends"),
        ('upstream = { a = "50%", b = "50%" }\n[upstream.a]\n[upstream.b]', "a traffic split"),
        ('upstream = "a"\n[upstream.a]\nbackends = "10.0.0.1:80"', "would receive no requests"),
        ('upstream = "a"\nhealth.path = "/"\n[upstream.a]', "health has no effect"),
        ('[route.side]\nhost = "side.example.net"\nupstream = "app"', "divides upstream app"),
        ('[listener.side]\naddress = ":81"\nupstream = "app"', "divides upstream app"),
        ('[site.b]\nhost = "b.example.net"\ntls = false\nupstream = "app"', "divides upstream app"),
    ],
)
def test_config_error(tmp_path: Path, extra: str, problem: str) -> None:
    (tmp_path / "lb.toml").write_text(CONFIG + extra)

    with pytest.raises(ConfigErrors, match=problem):
        load(str(tmp_path / "lb.toml"), {})
