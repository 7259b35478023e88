"""Ordinary URLs pass routing and all later guards within one work budget."""

import pytest

from config.guarded_site import HOST, GuardedSite
from config.harness import ConfigDir
from http_semantics.test_work_budget import ORDINARY_TARGETS
from lb.errors import ClientError
from lb.http.work_budget import TOO_MUCH_WORK, WorkBudget


def moved_directories(count: int) -> str:
    """Return further routes to the same backend, which each rewrite one directory to another."""
    return "".join(
        f"""
        [site.shop.route.moved{each}]
        path = "/old{each}/"
        upstream = "shop.app"
        plugins = {{ use = "rewrite", strip_prefix = "/old{each}", add_prefix = "/new{each}" }}
        """
        for each in range(count)
    )


@pytest.mark.parametrize("others", [0, 30])
@pytest.mark.parametrize("rewrite", ['strip_prefix = "/app"', r"match = '^/app/(.*)', to = '/\1'"])
def test_ordinary_urls_pass_a_rewrite_on_a_site_with_deny(
    workdir: ConfigDir, rewrite: str, others: int
) -> None:
    site = GuardedSite(
        workdir,
        rf"""
        [listener.web]
        address = ":8080"
        [site.shop]
        host = "{HOST}"
        tls = false
        backends = "10.0.0.1:80"
        deny = ['~/\.(?!well-known/)', '~\.sql$']
        [site.shop.route.app]
        path = "/app/"
        backends = "10.0.0.2:80"
        plugins = {{ use = "rewrite", {rewrite} }}
        {moved_directories(others)}
        """,
    )
    for target in ORDINARY_TARGETS:
        with WorkBudget():
            assert site.request("/app" + target).refusal is None


def test_each_reading_of_a_rewritten_path_is_charged_again_for_other_values(workdir: ConfigDir) -> None:
    site = GuardedSite(
        workdir,
        f"""
        [listener.web]
        address = ":8080"
        [site.shop]
        host = "{HOST}"
        tls = false
        backends = "10.0.0.1:80"
        route.debug = {{ path = ["/", "/app/"], query = {{ debug = "1" }}, respond = {{ status = 403 }} }}
        route.app = {{ path = "/app/", plugins = {{ use = "rewrite", strip_prefix = "/app" }} }}
        """,
    )
    path, query = "/app/a%2Fb/c;d/e.", "&".join(f"Debug=x{each}" for each in range(25))
    for target in path, f"/app/a?{query}":
        with WorkBudget():
            assert site.request(target).refusal is None

    with pytest.raises(ClientError, match=TOO_MUCH_WORK), WorkBudget():
        site.request(f"{path}?{query}")
