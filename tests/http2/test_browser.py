"""A browser loads a page with 100 images over HTTP/2."""

from dataclasses import replace

import pytest
from playwright.sync_api import sync_playwright

from harness.needs import program
from harness.wire.proxy import LISTENER, Connection, Origin, Proxy, until
from harness.wire.tls import PEM_FILES, TLS

DOT = b'<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9"></svg>'
PAGE = b"<!doctype html><title>x</title>" + b"".join(b'<img src="/%d.svg">' % n for n in range(100))
SPOKEN = "() => performance.getEntries().map(each => each.nextHopProtocol).filter(Boolean)"


def serve(connection: Connection, _: int) -> None:
    while (request := connection.request()) is not None:
        kind, body = (b"text/html", PAGE) if request.startswith(b"GET / ") else (b"image/svg+xml", DOT)
        connection.send(
            b"HTTP/1.1 200 OK\r\nContent-Type: %b\r\nContent-Length: %d\r\n\r\n%b" % (kind, len(body), body)
        )


@pytest.mark.needs("chromium")
def test_page_with_100_images_loads_over_http2() -> None:
    words: list[str] = []
    with (
        Origin(serve) as origin,
        Proxy([origin], listener=replace(LISTENER, tls=TLS), material=PEM_FILES) as proxy,
        sync_playwright() as playwright,
    ):
        browser = playwright.chromium.launch(executable_path=program("chromium"), args=["--no-sandbox"])
        tab = browser.new_context(ignore_https_errors=True).new_page()
        tab.on("console", lambda message: words.append(message.text))
        tab.goto(f"https://127.0.0.1:{proxy.port}/", wait_until="load")

        spoken = tab.evaluate(SPOKEN)
        assert len(spoken) >= 101
        assert set(spoken) == {"h2"}
        assert tab.evaluate("() => [...document.images].every(each => each.naturalWidth)")
        assert proxy.clients < 10  # Browsers open spare connections and may keep them.
        assert not words
        browser.close()
        until(lambda: not proxy.clients, "the browser's end")
