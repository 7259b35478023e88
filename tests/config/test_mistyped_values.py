"""A value that is well-formed, but cannot do what its author meant, is refused with its cause."""

import pytest

from config.harness import SMALLEST, ConfigDir
from lb.config.checks import registry_limits

SITE = '[site.a]\nhost = "a.example"\ntls = false\n'
APP = SITE + 'backends = "127.0.0.1:9001"\n'
FILES = SITE + 'files = "/usr/share/doc"\n'
REDIRECT = SITE + "respond.status = 301\nrespond."


@pytest.mark.parametrize(
    ("text", "explanation"),
    [
        (APP + 'body_max = "0"', 'remove body_max, or write "1TiB"'),
        (APP + "body_max = 0", 'to refuse bodies, write "1B"'),
        (APP + 'route.b = { path = "/b", body_max = "0MiB" }', "no limit in nginx"),
        (APP + 'cache.body_max = "0"', "out of range"),
        (APP + r'deny = "~^/admin\b"', "use single quotes"),
        (APP + r"deny = '~\.sql$;'", "after the final $"),
        (APP + "deny = '~^/admin '", "space"),
        (APP + r'route.b.header.user-agent = "~\bbot"', "use single quotes"),
        (APP + "route.b.query.a = '~^a$ '", "after the final $"),
        (APP + "plugins = { use = 'rewrite', match = '^/a$ ', to = '/b' }", "after the final $"),
        (APP + r'plugins = { use = "redirect", match = "^/a\b", to = "/b" }', "use single quotes"),
        (APP + 'route.b.header.user-agent = "*One|Two*"', '"~^(a|b)$"'),
        (APP + 'route.b.cookie.beta = "1|true"', '"~^(a|b)$"'),
        (REDIRECT + 'location = "example.org/new"', 'write "https://example.org/new"'),
        (REDIRECT + 'location = "localhost:3000"', "has no scheme"),
        (REDIRECT + 'location = "https:/example.org"', 'write "https://example.org"'),
        (FILES + 'cache_control = "1h"', 'write "max-age=3600"'),
        (FILES + 'cache_control = "max"', "max-age=315360000"),
        (FILES + 'cache_control = "public, max-age=1d"', "seconds as numbers"),
        (FILES + 'cache_control = "public; max-age=60"', "with commas"),
        (FILES + 'cache_control = "maxage=60"', 'write "max-age=60"'),
    ],
)
def test_value_that_cannot_work_is_refused(workdir: ConfigDir, text: str, explanation: str) -> None:
    assert explanation in str(workdir.errors(text)[0])


@pytest.mark.parametrize(
    "text",
    [
        APP + 'body_max = "1B"\nroute.b = { path = "/b", body_max = "1TiB" }',
        APP + r"deny = ['~^/admin\b', '~/\$;', '~a$|b$']",
        APP + 'route.b = { header.a = "=a|b", cookie.b = "auth0|5f7c8ec7c33c6c004bbafe82", timeout = "1s" }',
        *(
            f'{REDIRECT}location = "{each}"'
            for each in (
                "index.html",
                "v1.2/",
                "../a.b",
                "./a.example",
                "//a.example",
                "?a.b",
                "mailto:a@b.c",
            )
        ),
        FILES + """cache_control = 'Private="a, b", max-age="60", s-maxage=0, post-check=0, no-cache'""",
    ],
)
def test_similar_value_that_works_is_accepted(workdir: ConfigDir, text: str) -> None:
    assert workdir.load(text).config.route


@pytest.mark.parametrize(("limit", "noun"), [("BACKENDS_MAX", "backends"), ("UPSTREAMS_MAX", "upstreams")])
def test_limits_of_the_registry_apply(
    workdir: ConfigDir, monkeypatch: pytest.MonkeyPatch, limit: str, noun: str
) -> None:
    text = SMALLEST + '[upstream.other]\nbackends = "127.0.0.1:9003"'
    monkeypatch.setattr(registry_limits, limit, 2)
    workdir.load(text)
    monkeypatch.setattr(registry_limits, limit, 1)

    assert f"has 2 {noun}, but the limit is 1" in workdir.errors(text)[0].message
