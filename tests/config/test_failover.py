"""The `failover` key: which chains are valid, and that every protection check sees all of their tiers."""

from __future__ import annotations

import pytest

from config.harness import ConfigDir
from lb.balance.failover import TIERS_MAX
from lb.config.validation.newer_settings import level_for_rollout

WEB = '[listener.web]\naddress = ":8080"\nupstream = "a"\n'
TCP = f'{WEB}protocol = "tcp"\n'
SITE = '[listener.web]\naddress = ":8080"\n[site.shop]\nhost = "shop.test"\ntls = false\n'
PRIMARY = 'primary = "elect", health.type = "tcp"'
PHP = 'protocol = "fastcgi"'
DIVIDED = '[site.apps]\ntls = false\nruntime_hosts = { allow = "*.apps.test", own_backends = true }\n'


def upstreams(**settings: str) -> str:
    """Return upstreams that each have a backend of their own, and these further settings."""
    lines = [
        f'{name} = {{ backends = "10.0.0.{number}:80"{", " if more else ""}{more} }}\n'
        for number, (name, more) in enumerate(settings.items(), 1)
    ]
    return "[upstream]\n" + "".join(lines)


def chain_of(length: int) -> str:
    names = "abcdefghijk"[:length]
    return upstreams(**{name: f'failover = "{chr(ord(name) + 1)}"' * (name != names[-1]) for name in names})


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (WEB + upstreams(a='failover = "stanby"', standby=""), 'unknown upstream "stanby"'),
        (f'{SITE}backends = "10.0.0.9:80"\nfailover = "b"\n', 'unknown upstream "b"'),
        (WEB + upstreams(a='failover = "a"'), "loop: a -> a"),
        (WEB + upstreams(a='failover = "b"', b='failover = "c"', c='failover = "b"'), "loop: b -> c -> b"),
        (WEB + chain_of(TIERS_MAX + 1), f"more than {TIERS_MAX} upstreams"),
        (
            f'{WEB}[upstream_defaults]\nfailover = "a"\n{upstreams(a="")}',
            "cannot be set in [upstream_defaults]",
        ),
        (f'{SITE}upstream = "a"\nfailover = "b"\n{upstreams(a="", b="")}', "no effect with upstream"),
        (TCP + upstreams(a=f'failover = "b", {PRIMARY}', b=""), '"a" has primary'),
        (TCP + upstreams(a='failover = "b"', b=PRIMARY), '"b" has primary'),
        (WEB + upstreams(a='failover = "b"', b=PHP), "cannot combine FastCGI"),
        (
            f'{SITE}backends = "10.0.0.9:9000"\n{PHP}\nfailover = "b"\n{upstreams(b="")}',
            "cannot combine FastCGI",
        ),
        (f'{WEB}{DIVIDED}failover = "a"\n{upstreams(a="")}', "own_backends"),
        (WEB + DIVIDED + upstreams(a='failover = "apps"'), "own_backends"),
    ],
)
def test_an_invalid_chain_is_reported_at_its_key(workdir: ConfigDir, text: str, message: str) -> None:
    problem = workdir.errors(text)[0]
    assert message in problem.message
    assert "failover" in text.splitlines()[problem.line - 1]


@pytest.mark.parametrize("listener", [WEB, TCP])
def test_every_tier_of_the_longest_chain_counts_as_used(workdir: ConfigDir, listener: str) -> None:
    text = listener + chain_of(TIERS_MAX)
    loaded = workdir.load(text)
    assert not loaded.warnings
    assert loaded.config.with_tiers(["c", "a"]) == list("cdefghab")
    assert level_for_rollout(text, loaded.config) == 3


def test_a_standby_for_tcp_connections_has_no_http_settings(workdir: ConfigDir) -> None:
    (problem,) = workdir.errors(TCP + upstreams(a='failover = "b"', b="via = false"))
    assert "only TCP connections use" in problem.message
