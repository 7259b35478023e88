"""Route settings in a running instance: value patterns, per-request splits and `access_log`."""

from collections.abc import Iterator

import httpx
import pytest

from harness.daemons.daemon import Backend, Daemon, until

CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"

[route]
rest = { upstream = "stable", cache.default_ttl = "1h" }
beta = { cookie.group = "~^(beta|staff)$", upstream = "next", cache.default_ttl = "1h" }
preview = { query.preview = "*", upstream = "next", cache.default_ttl = "1h" }
grpc = { header.content-type = "application/grpc*", upstream = "next", cache.default_ttl = "1h" }
regex = { path = "/page", header.user-agent = "~ExampleBot", respond.status = 403 }
glob = { path = "/page", header.user-agent = "*OtherBot*", respond.status = 403 }
site = { path = "/site/", files = "site" }
guard = { path = "/site/report.html", query.format = "raw*", respond.status = 403 }
view = { path = "/do", query.action = "view", upstream = "stable" }
other = { path = "/do", respond.status = 403 }
quiet = { path = "/quiet", upstream = "stable", access_log = false }
canary = { path = "/canary", upstream = { stable = "80%", next = "20%" }, split_by = "request" }
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    directory = tmp_path_factory.mktemp("patterns")
    (directory / "site").mkdir()
    (directory / "site/report.html").write_text("report")
    backends = {name: Backend(name) for name in ("stable", "next")}
    upstreams = "".join(
        f'[upstream.{name}]\nbackends = ["{each.address}"]\n' for name, each in backends.items()
    )
    daemon = Daemon(directory, CONFIG + upstreams, workers=1)
    try:
        yield daemon.start()
    finally:
        daemon.end()
        for backend in backends.values():
            backend.close()


@pytest.mark.parametrize("http2", [False, True])
def test_requests_and_explain_select_the_same_route(site: Daemon, http2: bool) -> None:
    """The same path is requested repeatedly, so no cached route or response may be reused wrongly."""
    requests: list[tuple[str, list[tuple[str, str]], str | None, int | str]] = [
        ("/page", [], "rest", "stable"),
        ("/page", [("User-Agent", "Mozilla/5.0 (compatible; ExampleBot/1.2)")], "regex", 403),
        ("/page", [("User-Agent", "Mozilla/5.0 (compatible; OtherBot/1.2)")], "glob", 403),
        ("/page", [("Content-Type", "application/grpc+proto")], "grpc", "next"),
        ("/page", [("Cookie", "a=1"), ("Cookie", 'b=2; group="staff"')], "beta", "next"),
        ("/page", [("Cookie", "subgroup=beta; group=beta2")], "rest", "stable"),
        ("/page?a=1&%70review", [], "preview", "next"),
        ("/page?previews=1", [], "rest", "stable"),
        ("/do?action=view&action=view", [], "view", "stable"),
        ("/do?action=view&action=delete", [], None, 400),
        ("/site/report", [], "site", "report"),
        ("/site/report?format=raw", [], "site", 404),
        ("/site/report.html?format=x&format=r%61w", [], "guard", 403),
    ]
    with httpx.Client(http1=not http2, http2=http2, trust_env=False, timeout=30) as client:
        for target, headers, route, expected in requests * 2:
            url = f"http://127.0.0.1:{site.port}{target}"
            response = client.get(url, headers=headers)
            body = {"method": "GET", "url": url, "headers": headers}
            explained = site.admin("/v1/explain", "POST", body=body).json()

            assert explained["route"] == route, (target, headers)
            if isinstance(expected, int):
                assert response.status_code == explained["status"] == expected, (target, headers)
            else:
                assert response.text.startswith(expected), (target, headers)


@pytest.mark.parametrize("http2", [False, True])
def test_requests_of_one_connection_are_split(site: Daemon, http2: bool) -> None:
    url = f"http://127.0.0.1:{site.port}/canary"
    with httpx.Client(http1=not http2, http2=http2, trust_env=False, timeout=30) as client:
        versions = [client.get(url).text for _ in range(200)]
    body = {"method": "GET", "url": url, "client": "192.0.2.1"}

    assert 10 <= versions.count("next") <= 80  # More than five standard deviations from the mean of 40.
    assert site.admin("/v1/explain", "POST", body=body).json()["upstream"] is None


def test_route_without_access_log_is_counted_but_not_logged(site: Daemon) -> None:
    assert [site.ask(path).status for path in ("/quiet", "/quiet", "/logged")] == [200] * 3

    until(lambda: "/logged" in site.out.read_text(), "the last request is logged")
    until(lambda: 'route="quiet"' in site.admin("/metrics").text, "the route is counted")
    assert "/quiet" not in site.out.read_text()
