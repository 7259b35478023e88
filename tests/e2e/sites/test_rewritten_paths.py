"""A running instance refuses the requests that a `rewrite` has turned into ones for a protected page."""

import contextlib
import signal
from collections.abc import Iterator
from http.client import HTTPConnection

import pytest

from e2e.conftest import Make
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, Daemon, until
from harness.daemons.programs import lb

CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
upstream = "app"
plugins = { use = "rewrite", match = '^/en/(.*)', to = '/\\1' }

[upstream.app]
backends = "BACKEND"

[upstream.next]
backends = "BACKEND"

[route.staff]
host = "other.test"
path = "/staff/"
upstream = "app"
plugins = { use = "ip_filter", allow = "10.0.0.0/8" }

[site.shop]
host = "shop.test"
runtime_hosts.allow = "*.example.com"
tls = false
upstream = "app"
cache = true
deny = "/admin/"
route.office = { path = "/office/", plugins = [
    { use = "ip_filter", allow = "10.0.0.0/8" },
    { use = "rewrite", strip_prefix = "/office", add_prefix = "/internal" } ] }
route.help = { path = "/help/", exposes = "/admin/help/", plugins = [
    { use = "rewrite", add_prefix = "/admin" } ] }
route.login = { path = "=/login", plugins = { use = "rate_limit", rate = "1/h", burst = 2 } }
route.v2 = { path = "/v2/", upstream = { app = "50%", next = "50%" }, plugins = [
    { use = "rewrite", strip_prefix = "/v2" } ] }
route.v1 = { path = "/v1/", files = "assets", upstream = "app", plugins = [
    { use = "rewrite", strip_prefix = "/v1" } ] }
"""
# A site whose route `other` leads to an upstream without protection.
TWO_UPSTREAMS = """
[listener.web]
address = "127.0.0.1:{port}"

[upstream.other]
backends = "OTHER"

[site.shop]
host = "shop.test"
tls = false
backends = "SHOP"
cache.default_ttl = "1h"
deny = "/admin/"
plugins = { use = "sticky", secret = "0123456789abcdef0123" }
route.help = { path = "/help/", exposes = "/admin/help/", plugins = [
    { use = "rewrite", add_prefix = "/admin" } ] }
route.hold = { path = "=/hold", plugins = { use = "rate_limit", rate = "1/h", burst = 2 } }
route.v1 = { path = "/v1/", plugins = { use = "rewrite", strip_prefix = "/v1" } }
route.other = { path = "/other/", upstream = "other", plugins = { use = "rewrite", strip_prefix = "/other" } }
"""
SHOP = {"Host": "shop.test"}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    directory = tmp_path_factory.mktemp("rewrites")
    (directory / "assets/admin").mkdir(parents=True)
    (directory / "assets/admin/base.css").write_text("style")
    with contextlib.closing(Backend("app")) as backend:
        made = Daemon(directory, CONFIG.replace("BACKEND", backend.address), workers=1)
        try:
            assert made.start().admin("/v1/sites/shop/hosts/a.example.com", "PUT", body={}).status < 300
            until(lambda: made.ask("/admin/", fields={"Host": "a.example.com"}).status == 403, "the new host")
            yield made
        finally:
            made.end()


@pytest.mark.parametrize(
    ("host", "target", "status"),
    [
        ("other.test", "/en/staff/list", 403),
        ("other.test", "http://other.test/en/staff/list", 403),
        ("other.test", "/en/admin/list", 200),
        ("shop.test", "/en/admin/list", 403),
        ("shop.test", "/v1/admin/list", 403),
        ("shop.test", "/v2/admin/list", 403),
        ("shop.test", "/v2;a/admin/list", 403),
        ("shop.test", "/internal/list", 403),
        ("shop.test", "/help/news", 200),
        ("shop.test", "/v1/staff/list", 200),
        ("shop.test", "/v1/admin/base.css", 200),  # The rule is about the backend, and not about this file.
        ("a.example.com", "/en/admin/list", 403),
        ("a.example.com", "/en/news", 200),
    ],
)
def test_the_proxy_and_explain_agree(site: Daemon, host: str, target: str, status: int) -> None:
    url = target if "://" in target else f"http://{host}{target}"
    question = {"method": "GET", "url": url, "listener": "web"}

    explanation = site.admin("/v1/explain", "POST", body=question).json()

    assert site.ask(target, fields={"Host": host}).status == status
    assert (explanation["status"] or 200) == status, explanation


@pytest.mark.parametrize("host", ["other.test..", "other.test,x", "%6fther.test"])
def test_another_spelling_of_the_host_does_not_avoid_the_rule_for_a_target(site: Daemon, host: str) -> None:
    assert site.ask("/en/staff/list", fields={"Host": host}).status == 400
    assert site.ask("/en/staff/list", fields={"Host": host.replace("test", "example")}).status == 200


def test_the_log_and_explain_name_the_rule_and_the_remedy(site: Daemon) -> None:
    question = {"method": "GET", "url": "http://shop.test/v2/internal/a", "listener": "web"}
    expected = (
        "/internal/a is protected by site.shop.route.office (ip_filter) as /office/a; to allow this without"
        ' that protection, set exposes = "=/internal/a" in site.shop.route.v2'
    )

    assert "office" not in site.ask("/v2/internal/a", fields={"Host": "shop.test"}).text
    assert expected in site.admin("/v1/explain", "POST", body=question).json()["reason"]
    until(lambda: expected in site.log().replace("\\", ""), site.log)


def test_a_rewritten_request_counts_towards_the_rate_limit_of_its_target(site: Daemon) -> None:
    urls = ["/login", "/v2/login", "/en/login", "/login", "/en/news"]

    assert [site.ask(each, fields={"Host": "shop.test"}).status for each in urls] == [200, 200, 429, 429, 200]


def test_a_cached_target_is_public_only_where_and_while_it_is_exposed(daemon: Make) -> None:
    def status(path: str) -> int:
        return one.ask(path, fields={"Host": "shop.test"}).status

    with contextlib.closing(Backend("app")) as backend:
        config = CONFIG.replace("BACKEND", backend.address).replace('"assets"', '"."')
        config = config.replace("cache = true", 'cache.default_ttl = "1h"')
        one = daemon(config, workers=1).start()
        assert [status("/help/news"), status("/help/news")] == [200, 200]
        assert backend.requests == 1
        assert [status("/admin/help/news"), status("/en/admin/help/news")] == [403, 403]

        one.write(config.replace('exposes = "/admin/help/"', 'exposes = "/admin/help/faq/"'))
        assert lb(one, "reload").status == 0

        assert status("/help/news") == 403


@pytest.fixture
def shop_backend() -> Iterator[Backend]:
    with contextlib.closing(Backend("shop")) as backend:
        yield backend


@pytest.fixture
def shop(daemon: Make, shop_backend: Backend) -> Iterator[Daemon]:
    with contextlib.closing(Backend("other")) as other:
        config = TWO_UPSTREAMS.replace("SHOP", shop_backend.address).replace("OTHER", other.address)
        yield daemon(config, workers=1).start()


def test_a_request_that_waits_for_the_cache_counts_once_in_the_rate_limit_of_its_target(
    shop: Daemon, shop_backend: Backend
) -> None:
    with contextlib.ExitStack() as stack:
        clients = [HTTPConnection("127.0.0.1", shop.port, timeout=WAIT_TIMEOUT_S) for _ in range(2)]
        for client in clients:
            stack.callback(client.close)
            client.request("GET", "/v1/hold", headers=SHOP)
        shop.tick()  # The worker has now read both requests.
        shop_backend.hold.set()

        assert [each.getresponse().status for each in clients] == [200, 200]
    assert shop_backend.requests == 1
    assert shop.ask("/v1/hold", fields=SHOP).status == 429


def test_an_affinity_cookie_does_not_lead_another_route_to_a_protected_backend(shop: Daemon) -> None:
    cookie = shop.ask("/help/news", fields=SHOP).headers["set-cookie"].partition(";")[0]
    fields = {**SHOP, "Cookie": cookie}

    assert shop.ask("/v1/admin/help/news", fields=fields).status == 403
    assert shop.ask("/other/admin/list", fields=fields).text == "other"


def test_the_targets_of_a_runtime_split_stay_protected_after_an_upgrade(shop: Daemon) -> None:
    def statuses() -> list[int]:
        return [shop.ask(each, fields=SHOP).status for each in ("/other/admin/list", "/help/news")]

    assert statuses() == [200, 200]
    assert lb(shop, "split", "set", "shop.other", "shop=100%").status == 0
    until(lambda: statuses() == [403, 200], "the split applies")

    shop.send(signal.SIGUSR2)
    shop.wait_upgraded()

    assert statuses() == [403, 200]
