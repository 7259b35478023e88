"""`importance` and `limits.automatic` reach the workers, and rollouts with them need feature level 3."""

import pytest

from config.harness import ConfigDir
from harness.worker_config import build_worker_config
from lb.config.validation.newer_settings import level_for_rollout

SITE = """
[listener.web]
address = ":8080"
[site.shop]
host = "shop.test"
tls = false
backends = "10.0.0.1:80"
"""


def test_a_route_has_the_importance_of_its_site_unless_it_sets_its_own(workdir: ConfigDir) -> None:
    text = f"""{SITE}
importance = "low"
route.checkout = {{ path = "/checkout/", importance = "high" }}
route.upload = {{ path = "/upload/", body_max = "1GiB" }}
"""
    loaded = workdir.load(text)
    routes = build_worker_config(loaded.config, "n", "lb-0").routes

    assert not loaded.warnings
    assert {each.path: each.importance for each in routes if each.upstream} == {
        None: "low",
        "/checkout/": "high",
        "/upload/": "low",
    }


@pytest.mark.parametrize(
    ("line", "level"),
    [
        ("", 1),
        ('importance = "normal"', 3),
        ('route.a = { path = "/a/", importance = "high" }', 3),
        ("limits.automatic = false", 3),
        ("[upstream_defaults]\nlimits.automatic = true", 3),
    ],
)
def test_an_earlier_release_is_not_sent_these_keys(workdir: ConfigDir, line: str, level: int) -> None:
    assert level_for_rollout(SITE + line, workdir.load(SITE + line).config) == level


def test_the_automatic_limit_is_on_by_default(workdir: ConfigDir) -> None:
    configs = (workdir.load(SITE + line).config for line in ("", "limits.automatic = false"))

    assert [build_worker_config(each, "n", "lb-0").upstreams[0].limits.automatic for each in configs] == [
        True,
        False,
    ]


@pytest.mark.parametrize(
    "line",
    [
        "limits = { requests_per_backend = 4, automatic = false }",
        'route.a = { path = "/a/", respond.status = 404, importance = "high" }',
    ],
)
def test_a_key_that_can_have_no_effect_is_reported(workdir: ConfigDir, line: str) -> None:
    (problem,) = workdir.errors(SITE + line)

    assert "has no effect" in problem.message
