"""Each oidc entry needs a callback that can finish its login, and must not leak a shared session."""

from pathlib import Path

import pytest

from lb.config.load import ConfigErrors, load

SHARED = 'cookie_domain = "example.com", callback_host = "wiki.example.com"'
ADMIN = '[site.wiki.route.admin]\npath = "/admin/"\nskip = "oidc"\n'


def oidc(*settings: str, client: str = "a") -> str:
    common = f'use = "oidc", allow.sub = "a", issuer = "https://login.example.net", client_id = "{client}"'
    return f"plugins = [{{ {', '.join((common, *settings))} }}]\n"


def site(name: str, rest: str, domain: str = "example.com") -> str:
    return f'[site.{name}]\nhost = "{name}.{domain}"\ntls = false\nbackends = "127.0.0.1:1"\n{rest}'


def load_text(directory: Path, text: str) -> None:
    (directory / "lb.toml").write_text(text)
    load(str(directory / "lb.toml"), {})


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (site("apps", oidc(SHARED)), 'matches "wiki.example.com/-/login"'),
        (site("apps", oidc(SHARED)) + site("wiki", ""), 'matches "wiki.example.com/-/login"'),
        (site("apps", oidc(SHARED)) + site("wiki", oidc()), "another cookie_domain"),
        (site("apps", oidc(SHARED, client="b")) + site("wiki", oidc(SHARED)), "another client_id"),
        (
            site("apps", oidc(SHARED, f'cookie_secret = "{"s" * 32}"')) + site("wiki", oidc(SHARED)),
            "another cookie_secret",
        ),
        (site("apps", oidc(SHARED), "example.org") + site("wiki", oidc(SHARED)), "has no effect"),
        (site("wiki", oidc() + ADMIN + oidc(client="b")), "another client_id receives the callback"),
        (site("apps", oidc()) + site("wiki", ADMIN.replace('skip = "oidc"', "") + oidc()), "no route with"),
        (site("wiki", oidc(SHARED, 'on_error = "open"')), "would pass the shared session"),
        (site("wiki", oidc('allow.groups = "staff"', 'on_error = "open"')), "would allow every client"),
    ],
)
def test_login_that_cannot_work_is_an_error(text: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigErrors) as caught:
        load_text(tmp_path, text)
    [problem] = caught.value.problems
    assert message in problem.message


@pytest.mark.parametrize(
    "text",
    [
        site("apps", oidc(SHARED, 'session_ttl = "1h"')) + site("wiki", oidc(SHARED)),
        site("apps", oidc(client="b")) + site("wiki", oidc()),
        site("wiki", oidc() + ADMIN + oidc('allow.groups = "admins"')),
        site("wiki", oidc() + ADMIN + oidc('callback = "/admin/in"', client="b")),
        oidc(SHARED).replace("plugins", "plugins.use", 1) + site("wiki", "") + site("apps", ""),
    ],
)
def test_login_that_can_work_is_accepted(text: str, tmp_path: Path) -> None:
    load_text(tmp_path, text)
