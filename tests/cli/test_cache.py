"""`lb cache purge` turns a URL into a host and a path."""

import pytest

from lb.cli.traffic.cache import parse_purge_url
from lb.errors import UsageError


@pytest.mark.parametrize(
    ("url", "host", "path"),
    [
        ("https://Shop.example:8443/a/b?page=2#top", "shop.example", "=/a/b"),
        ("http://shop.example.", "shop.example", "=/"),
        ("shop.example/blog/*", "shop.example", "/blog/"),
        ("https://*.example.com/*", "*.example.com", "/"),
        ("https://bücher.example/é x%2F", "xn--bcher-kva.example", "=/%C3%A9%20x%2F"),
        ("http://a.example/caf\udce9", "a.example", "=/caf%E9"),  # An argument that is not UTF-8.
        ("http://[::1]:80/a", "[::1]", "=/a"),
    ],
)
def test_url_is_split(url: str, host: str, path: str) -> None:
    assert parse_purge_url(url) == (host, path)


@pytest.mark.parametrize("url", ["/page", "product-17", "ftp://a.example/", "http://[", "a.example/b*", ""])
def test_anything_else_is_refused(url: str) -> None:
    with pytest.raises(UsageError):
        parse_purge_url(url)
