"""The status of a fallback page named 404.html."""

from pathlib import Path

from wire.bodies.test_static_files import ask, serving


def test_fallback_named_404_html_has_status_404(tmp_path: Path) -> None:
    (tmp_path / "404.html").write_text("lost")
    with serving(tmp_path, fallback="404.html") as proxy:
        status, fields, body = ask(proxy, "/s/users/42", Accept="text/html")
        assert (status, body) == (404, b"lost")
        known = {"If-None-Match": fields["etag"], "Range": "bytes=0-1", "Accept": "text/html"}
        assert ask(proxy, "/s/users/42", **known)[::2] == (404, b"lost")


def test_404_page_has_status_200_at_its_own_url(tmp_path: Path) -> None:
    """A service worker that stores every page is discarded if one of them has an error status."""
    (tmp_path / "404.html").write_text("lost")
    with serving(tmp_path, fallback="404.html") as proxy:
        for path, status in [("/s/404.html", 200), ("/s/missing", 404), ("/s/404", 200)] * 2:
            assert ask(proxy, path, Accept="text/html")[::2] == (status, b"lost")
        known = {"If-None-Match": ask(proxy, "/s/404.html")[1]["etag"]}
        assert ask(proxy, "/s/404.html", **known)[0] == 304
