"""Chromium and libcurl load pages, upload and receive event streams over HTTP/3, also on a bad network."""

import base64
import hashlib
import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from playwright.sync_api import Page, sync_playwright

from admin.dashboard_harness import ALONE
from e2e.conftest import Make
from e2e.http3.test_http3 import MIB, PAGE, Origin, assert_no_errors, fetch, lossy_relay
from e2e.http3.test_http3 import config as config  # noqa: PLC0414  # A fixture.
from e2e.http3.test_http3 import pytestmark as pytestmark  # noqa: PLC0414
from e2e.http3.test_http3_lifecycle import upgrade
from harness.daemons.daemon import until
from harness.needs import program

# At 2% loss and 50 ms, the clients' own congestion control needs three to five seconds for each MiB.
LOSSY_UPLOAD_MIB = int(os.environ.get("ACCORD_LOSSY_UPLOAD_MIB", "4"))

UPLOAD = """async (size) => {
  const body = new Uint32Array(size / 4).map((_, index) => index);
  const response = await fetch("/", { method: "POST", body: new Blob([body]) });
  const digests = [await response.arrayBuffer(), await crypto.subtle.digest("SHA-256", body)];
  const [received, sent] = digests.map((each) => new Uint8Array(each).join());
  return [response.headers.get("X-Seen").split(" ")[1], received === sent];
}"""
FIRST_EVENT = """() => new Promise((resolve, reject) => {
  const source = new EventSource("/held");
  source.onmessage = (event) => { source.close(); resolve(event.data); };
  source.onerror = reject;
})"""
START_DOWNLOAD = """async () => { window.download = (await fetch("/held")).arrayBuffer(); }"""
DOWNLOADED_BYTES = "async () => (await window.download).byteLength"
START_LOAD = """() => {
  window.running = true;
  const post = () => fetch("/", { method: "POST", body: "a" });
  const client = async () => {
    const versions = new Set();
    while (window.running) {
      const response = await post().catch(post);
      await response.arrayBuffer();
      versions.add(response.headers.get("X-Seen").split(" ")[1]);
      await new Promise((resolve) => setTimeout(resolve, 20));
    }
    return [...versions];
  };
  window.clients = Promise.all([client().catch(String), client().catch(String)]);
}"""
STOP_LOAD = "() => { window.running = false; return window.clients; }"
NOT_SENT = "net::ERR_CONNECTION_CLOSED"  # A request that was sent fails with ERR_QUIC_PROTOCOL_ERROR instead.


@contextmanager
def chromium(key_file: Path, forced_port: int) -> Iterator[Page]:
    """Open a tab that trusts a key, and uses only HTTP/3 for one port of localhost."""
    key = serialization.load_pem_private_key(key_file.read_bytes(), None).public_key()
    der = key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    options = [
        *(*ALONE, "--enable-quic", "--no-proxy-server", f"--origin-to-force-quic-on=localhost:{forced_port}"),
        "--host-resolver-rules=MAP localhost 127.0.0.1",
        f"--ignore-certificate-errors-spki-list={base64.b64encode(hashlib.sha256(der).digest()).decode()}",
    ]
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program("chromium"), args=options)
        yield browser.new_page()
        browser.close()


def protocol_of_page(tab: Page, port: int) -> str:
    tab.goto(f"https://localhost:{port}/")
    return tab.inner_text("body").removeprefix("P=")


def test_chromium_discovers_http3(daemon: Make, config: str, tmp_path: Path) -> None:
    instance = daemon(config, workers=1).start()
    # Forcing HTTP/3 for any port of a host makes Chromium accept a private CA on its other ports too.
    with chromium(tmp_path / "tls.pem", forced_port=1) as tab:
        assert protocol_of_page(tab, instance.port) == "h2"
        until(lambda: protocol_of_page(tab, instance.port) == "h3", "Chromium to follow Alt-Svc")
        assert tab.evaluate(UPLOAD, MIB) == ["3.0", True]
        assert tab.evaluate(FIRST_EVENT) == "1"
    assert_no_errors(instance)


@pytest.mark.heavy
@pytest.mark.parametrize("is_lossy", [False, True])
def test_chromium_transfers(daemon: Make, config: str, tmp_path: Path, is_lossy: bool) -> None:
    instance = daemon(config).start()
    with (
        lossy_relay(instance.port) if is_lossy else nullcontext((instance.port, None)) as (port, move),
        chromium(tmp_path / "tls.pem", port) as tab,
    ):
        assert protocol_of_page(tab, port) == "h3"
        assert tab.evaluate(FIRST_EVENT) == "1"
        assert tab.evaluate(UPLOAD, (LOSSY_UPLOAD_MIB if is_lossy else 100) * MIB) == ["3.0", True]
        tab.evaluate(START_DOWNLOAD)
        if move is not None:
            move.set()
        Origin.resume.set()
        assert tab.evaluate(DOWNLOADED_BYTES) == 9 + MIB
    assert_no_errors(instance)


def test_chromium_loses_nothing_in_an_upgrade(daemon: Make, config: str, tmp_path: Path) -> None:
    """
    Every request that Chromium sends succeeds.

    Chromium chooses a connection, and opens the stream in a later task. If it reads a GOAWAY in between, the
    request fails without being sent, so the page tries once more.
    """
    instance = daemon(config, node='drain_timeout = "5m"').start()
    with chromium(tmp_path / "tls.pem", instance.port) as tab:
        assert protocol_of_page(tab, instance.port) == "h3"
        tab.evaluate(START_DOWNLOAD)
        failures: list[str | None] = []
        tab.on("requestfailed", lambda request: failures.append(request.failure))
        tab.evaluate(START_LOAD)
        assert instance.admin("/v1/upgrade", "POST").status < 300
        instance.wait_upgraded()
        until(lambda: "has taken over" in instance.log(), "the end of the upgrade")
        Origin.resume.set()
        assert tab.evaluate(DOWNLOADED_BYTES) == 9 + MIB
        upgrade(instance, 1)
        assert (tab.evaluate(STOP_LOAD), set(failures) - {NOT_SENT}) == ([["3.0"], ["3.0"]], set())
        assert len(failures) <= 2 * 2  # Each of the two clients meets one GOAWAY in each upgrade.
    assert_no_errors(instance)


def test_libcurl_on_a_lossy_network(daemon: Make, config: str) -> None:
    instance, upload = daemon(config).start(), os.urandom(MIB) * LOSSY_UPLOAD_MIB
    with lossy_relay(instance.port) as (port, _):
        assert fetch(port)[1] == PAGE
        digest = fetch(port, POSTFIELDS=upload, TIMEOUT=60 + 20 * LOSSY_UPLOAD_MIB)[1]
        assert digest == hashlib.sha256(upload).digest()
    assert_no_errors(instance)
