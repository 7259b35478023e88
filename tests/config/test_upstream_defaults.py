"""Default settings shared by all upstreams."""

from config.harness import ConfigDir
from lb.config.display.diff import diff
from lb.config.sections.schema import Config
from lb.config.values.secrets import DUMP_PLAINTEXT

SHARED = """
[upstream_defaults]
balance = "least_requests"
health = { path = "/healthz", interval = "1s" }
[upstream.a]
backends = "10.0.0.1:80"
[upstream.b]
backends = "10.0.0.2:80"
balance = "hash"
health.interval = "9s"
[listener.web]
address = ":80"
upstream = "a"
"""


def test_wait_for_backend_raises_only_the_queue_limits_that_are_not_set(workdir: ConfigDir) -> None:
    text = SHARED.replace("[upstream.a]", "limits.wait_for_backend = true\n[upstream.a]\nlimits.queue = 5")
    text = text.replace("[upstream.b]", "[upstream.b]\nlimits.wait_for_backend = false")
    limits = [each.limits for each in workdir.load(text).config.upstream.values()]

    assert [(each.queue, each.queue_timeout) for each in limits] == [(5, 10.0), (100, 1.0)]


def test_upstream_inherits_defaults_key_by_key(workdir: ConfigDir) -> None:
    config = workdir.load(SHARED).config
    a, b = config.upstream["a"], config.upstream["b"]

    assert a.health is not None
    assert b.health is not None
    assert (a.balance, a.health.path, a.health.interval) == ("least_requests", "/healthz", 1)
    assert (b.balance, b.health.path, b.health.interval) == ("hash", "/healthz", 9)


def test_defaults_survive_serialization(workdir: ConfigDir) -> None:
    config = workdir.load(SHARED).config

    assert Config.model_validate(config.model_dump(mode="json", context=DUMP_PLAINTEXT)) == config


def test_changed_default_shows_in_the_affected_upstreams(workdir: ConfigDir) -> None:
    before = workdir.load(SHARED).config
    after = workdir.load(SHARED.replace("least_requests", "random")).config

    assert diff(before, after).changed == ['upstream.a.balance "least_requests" -> "random"']


def test_invalid_default_is_reported_once_at_its_location(workdir: ConfigDir) -> None:
    """The upstreams get no follow-on errors, and are not reported as missing."""
    text = SHARED.replace('"1s"', "1").replace("[upstream.a]", "wieght = 1\n[upstream.a]")

    assert workdir.messages(text) == ["4:42 1 has no unit", '5:1 unknown key "wieght" in an upstream']


def test_default_that_conflicts_with_an_upstream_is_reported_there(workdir: ConfigDir) -> None:
    """Otherwise the upstream would be hard to find among hundreds."""
    text = SHARED.replace("[upstream.a]", 'tls.ca = "ca.pem"\n[upstream.a]\ntls.verify = false')

    [problem] = workdir.errors(text)
    assert (problem.line, problem.message) == (7, "ca has no effect when verify is false")
    assert problem.hint == "remove one of them; upstream_defaults.tls.ca also applies to this upstream"


def test_backends_cannot_be_a_default(workdir: ConfigDir) -> None:
    text = SHARED.replace("[upstream.a]", 'backends = "10.0.0.9:80"\n[upstream.a]')

    assert workdir.messages(text) == ["5:12 backends cannot be set in [upstream_defaults]"]
