"""The errors and warnings for routes that take requests from a route that protects them."""

import pytest

from config.harness import SMALLEST, ConfigDir
from lb.config.checks import route_pairs
from lb.config.source.findings import LISTED_MAX

OFFICE = 'upstream = "app", plugins = { use = "ip_filter", allow = "10.0.0.0/8" }'
OPEN = 'upstream = "app"'
FORBID = "respond.status = 403"
TAKES = "this route takes requests from route.a, without its ip_filter"
OUTRANKS = 'does not apply below "/b/", because the prefix of route.b'


@pytest.mark.parametrize(
    ("first", "second", "warning"),
    [
        (f'host = "a.com", {OFFICE}', f'host = "a.com", path = "/b/", {OPEN}', TAKES),
        (f'host = "a.com", {OFFICE}', f'host = ["b.com", "a.com"], method = "PUT", {OPEN}', TAKES),
        (f'path = "/a/", {OFFICE}', f'path = "/a/b/", {OPEN}', TAKES),
        (f'method = "PUT", {OFFICE}', f'path = "~[.]txt$", {OPEN}', TAKES),
        (f'path = "~/[.]git", {FORBID}', f'path = "/b/", {OPEN}', OUTRANKS),
        (f'path = "~[.]php$", {OFFICE}', f'path = "/b/", {OPEN}', TAKES),
        (f'host = "a.com", {OFFICE}', f'host = "a.com", path = "=/healthz", {OPEN}', TAKES),
        (f'host = "*.a.com", {OFFICE}', f'host = "b.a.com", {OPEN}', TAKES),
        (f'host = "a.com", {OFFICE}', f'host = "a.com", path = "/b/", {OFFICE}', ""),
        (f'host = "a.com", {OFFICE}', 'host = "a.com", path = "/b/", respond.status = 204', ""),
        (f'host = "a.com", {OFFICE}', f'host = "b.com", path = "/b/", {OPEN}', ""),
        (f'path = "/a/b/", {OFFICE}', f'path = "/a/", {OPEN}', ""),
        (f'method = "PUT", {OFFICE}', f'path = "/b/", method = "GET", {OPEN}', ""),
        (f'path = "/a/", {FORBID}', f'path = "/a/public/", {OPEN}', ""),
        (f'path = "~^/a/.*[.]bak$", {FORBID}', f'path = "/b/", {OPEN}', ""),
        (f'path = "~/[.]git", {FORBID}', f'path = "/", {OPEN}', ""),
    ],
)
def test_lost_protection_is_reported(workdir: ConfigDir, first: str, second: str, warning: str) -> None:
    text = f"route.a = {{ {first} }}\nroute.b = {{ {second} }}\n{SMALLEST}"
    warnings = workdir.messages(text) if warning == TAKES else workdir.load(text).warnings

    assert [warning in each for each in warnings] == [True] * bool(warning), warnings


def test_the_lint_says_where_it_stops(workdir: ConfigDir, monkeypatch: pytest.MonkeyPatch) -> None:
    routes = "".join(f'route.b{n} = {{ path = "/a/{n}/", {OPEN} }}\n' for n in range(LISTED_MAX + 1))
    config = f'route.a = {{ path = "~/[.]git", {FORBID} }}\n{routes}{SMALLEST}'
    assert f"only the first {LISTED_MAX} warnings" in workdir.load(config).warnings[LISTED_MAX]

    monkeypatch.setattr(route_pairs, "COMPARISONS_MAX", 1)
    warning = workdir.load(config).warnings[-1]
    assert warning.startswith("route.a and later routes were not checked")
    assert "would take over 1 comparisons" in workdir.messages(config.replace(FORBID, OFFICE))[0]
