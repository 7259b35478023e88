"""Obtaining certificates from a real ACME CA, on one instance and in a cluster."""

import os
import signal
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trustme

from e2e.conftest import Make, MakeGroup
from harness.acme_servers import Pebble
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, Daemon, ask, free_ports, until
from harness.daemons.programs import Command, lb
from harness.dns_server import DnsServer
from lb.certificates.managed import BACKOFFS_S

QUESTION = "/.well-known/acme-challenge/" + 43 * "a"


class Web:
    """A DNS server that resolves names to loopback, and a CA that uses it."""

    def __init__(self, work_dir: Path, *, customers_only: bool) -> None:
        [self.port] = free_ports(1)  # Stands in for port 80.
        self.dns = DnsServer()
        self.authority = Pebble(work_dir, self.dns.address, self.port, requires_eab=customers_only)

    def lead(self, name: str, address: str = "127.0.0.1") -> None:
        self.dns.records |= {(f"{name}.", "A"): [address], (f"{name}.", "AAAA"): []}

    def config(self, names: list[str], backend: Backend) -> str:
        """Return a config with a TLS listener, and a plain one at HERE that redirects to HTTPS."""
        return (
            f'{self.authority.section}[listener.plain]\naddress = "HERE:{self.port}"\n'
            'plugins = [{ use = "redirect", https = true }]\n'
            f'[listener.web]\naddress = "127.0.0.1:{{port}}"\ntls = {{ acme = {names} }}\n'
            f'[upstream.app]\nbackends = ["{backend.address}"]\n'
        )


@pytest.fixture
def web(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Web]:
    with ExitStack() as stack:
        made = Web(tmp_path, customers_only=getattr(request, "param", False))
        stack.enter_context(made.dns)
        stack.enter_context(made.authority.running())
        yield made


def shown(daemon: Daemon, name: str, root: str) -> dict[str, Any]:
    """Return the verified certificate that is presented for a name."""
    return shown_at(daemon.port, name, root)


def shown_at(port: int, name: str, root: str) -> dict[str, Any]:
    trust = ssl.create_default_context(cadata=root)
    with trust.wrap_socket(
        socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S), server_hostname=name
    ) as sock:
        return dict(sock.getpeercert() or {})


def serves(daemon: Daemon, name: str, root: str) -> dict[str, Any]:
    """Wait until a name is served."""
    return until(lambda: shown(daemon, name, root), lambda: f"{name}\n{daemon.log()}")


def ordered_before(ca: Pebble, daemon: Daemon, name: str, *, left: int) -> str:
    """Install a 90-day certificate with the given days left, and return its identifier."""
    now, root_ca = datetime.now(UTC), trustme.CA()
    pair = root_ca.issue_cert(
        name, not_before=now - timedelta(days=90 - left), not_after=now + timedelta(days=left)
    )
    work_dir = daemon.data_dir / "acme"
    work_dir.mkdir(parents=True, exist_ok=True)
    mark = f"# {ca.directory}\n".encode()
    name = name.replace("*", "_")
    (work_dir / f"{name}.pem").write_bytes(mark + pair.cert_chain_pems[0].bytes())
    (work_dir / f"{name}.key").write_bytes(pair.private_key_pem.bytes())
    return root_ca.cert_pem.bytes().decode()


def test_instance_obtains_missing_certificates(web: Web, daemon: Make, backends: list[Backend]) -> None:
    names = ["a.example", "b.example"]
    for name in names:
        web.lead(name)
    one = daemon(web.config(names, backends[0]).replace("HERE", "127.0.0.1")).start()
    root = web.authority.root()

    for name in names:
        assert serves(one, name, root)["subjectAltName"] == (("DNS", name),)
    assert web.authority.count_log_lines("Issued certificate") == 2
    certificates = one.admin("/v1/status").json()["certificates"]
    assert [each["problem"] for each in certificates if each["source"] == "acme"] == [None, None]
    assert 'lb_tls_cert_expiry_timestamp_seconds{listener="web",names="a.example"}' in (
        one.admin("/metrics").text
    )
    for host, response in (("a.example", 200), ("other.example", 308)):
        asked = ask(web.port, QUESTION, fields={"Host": host})
        assert asked.status == response, "a backend's own question goes on to it"

    web.lead("c.example")
    one.write(web.config([*names, "c.example"], backends[0]).replace("HERE", "127.0.0.1"))
    assert one.admin("/v1/config/reload", "POST").status == 200
    assert shown(one, "a.example", root)["subjectAltName"] == (("DNS", "a.example"),)
    serves(one, "c.example", root)
    assert web.authority.count_log_lines("Issued certificate") == 3
    assert "PRIVATE" not in one.log()


@pytest.mark.heavy
@pytest.mark.parametrize("web", [True], indirect=True, ids=["customers only"])
def test_certificate_is_renewed_before_it_expires(web: Web, daemon: Make, backends: list[Backend]) -> None:
    """The old certificate is served until the new one is loaded, also after a restart."""
    web.lead("a.example")
    one = daemon(web.config(["a.example"], backends[0]).replace("HERE", "127.0.0.1"))
    old = ordered_before(web.authority, one, "a.example", left=29)
    one.start()
    assert shown(one, "a.example", old)

    first = serves(one, "a.example", web.authority.root())
    assert web.authority.count_log_lines("Issued certificate") == 1

    for file in (one.data_dir / "acme").glob("a.example.*"):
        file.unlink()
    until(
        lambda: shown(one, "a.example", web.authority.root()) != first,
        "a new certificate replaces the removed one",
    )


@pytest.mark.heavy
def test_failed_order_reports_the_error_from_the_ca(web: Web, daemon: Make, backends: list[Backend]) -> None:
    """An unresolvable name does not delay other names, and is not retried in a loop."""
    began = time.monotonic()
    web.lead("a.example")
    config = web.config(["lost.example", "a.example"], backends[0])
    one = daemon(config.replace("HERE", "127.0.0.1")).start()
    serves(one, "a.example", web.authority.root())
    until(lambda: "lost.example" in lb(one, "status").out, "a word in the status")

    assert "lost.example: cannot obtain a certificate from https://127.0.0.1:" in lb(one, "status").out
    assert "could not resolve" in one.log()
    assert 'lb_tls_cert_error{listener="web",names="lost.example"} 1.0' in (one.admin("/metrics").text)
    os.kill(one.controller(), signal.SIGKILL)
    one.ready()
    until(lambda: "lost.example" in lb(one, "status").out, "the same of the next controller")
    most = 1 + (time.monotonic() - began) // BACKOFFS_S[0]
    assert one.log().count("lost.example: requesting a certificate from") <= most


def test_cluster_shares_a_single_order(web: Web, group: MakeGroup, backends: list[Backend]) -> None:
    """Any member can answer the challenge, and a wiped member recovers from its peers."""
    names = ["a.example", "b.example", "c.example"]
    three = group(web.config(names, backends[0]))
    for number, (name, instance) in enumerate(zip(names, three, strict=True), 1):
        web.lead(name, f"127.0.0.{number}")
        instance.write(instance.config.replace("HERE", f"127.0.0.{number}"))
    three.start()
    root = web.authority.root()
    for instance in three:
        for name in names:
            serves(instance, name, root)
    assert web.authority.count_log_lines("Issued certificate") == 3

    web.lead("d.example", "127.0.0.3")
    for number, instance in enumerate(three, 1):
        instance.write(instance.config.replace("'c.example'", "'c.example', 'd.example'"))
        assert instance.admin("/v1/config/reload", "POST").status == 200
        if number == 1:
            until(
                lambda: "delaying the certificate request until b and c can" in three["a"].log(), "it waits"
            )
    for instance in three:
        serves(instance, "d.example", root)
    assert "cannot obtain a certificate" not in three.log(1000), (
        "only instances that can respond were challenged"
    )

    web.authority.kill()
    wiped = three.followers()[0]
    wiped.stop()
    wiped.wipe()
    wiped.launch()
    for name in names:
        serves(wiped, name, root)
    assert "requesting a certificate from" not in wiped.log().rpartition("serving on")[2]


def test_any_member_obtains_a_certificate_although_the_backend_responds_to_every_challenge(
    web: Web, group: MakeGroup, backends: list[Backend]
) -> None:
    names = ["a.example", "b.example", "c.example"]
    three = group(
        f'{web.authority.section}[listener.plain]\naddress = "HERE:{web.port}"\n'
        '[listener.web]\naddress = "127.0.0.1:{port}"\ntls = true\n'
        f'[site.mail]\nhost = {names}\nbackends = "{backends[0].address}"\n'
        'route.challenge.path = "/.well-known/acme-challenge/"\n'
    )
    for number, (name, instance) in enumerate(zip(names, three, strict=True), 1):
        web.lead(name, f"127.0.0.{number}")
        instance.write(instance.config.replace("HERE", f"127.0.0.{number}"))
    three.start()
    for name in names:
        serves(three["a"], name, web.authority.root())
    until(
        lambda: all(
            ask(web.port, QUESTION, fields={"Host": each}).text == backends[0].name for each in names
        ),
        "the backend gets the challenges again",
    )


def test_certificate_near_expiry_is_renewed_without_a_quorum(
    web: Web, group: MakeGroup, backends: list[Backend]
) -> None:
    """Two of three members are down. One certificate has days left, the other weeks."""
    names = ["short.example", "long.example"]
    one = group(web.config(names, backends[0]).replace("HERE", "127.0.0.1"))["a"]
    for name in names:
        web.lead(name)
    ordered_before(web.authority, one, "short.example", left=14)
    old = ordered_before(web.authority, one, "long.example", left=29)
    one.start()
    serves(one, "short.example", web.authority.root())
    assert shown(one, "long.example", old)
    assert "short.example: requesting the certificate without the cluster lock" in one.log()


# --- Without a config file ---


class Runs:
    """Consecutive runs of `lb run --tls` that share their persistent state."""

    def __init__(self, work_dir: Path, web: Web, backend: Backend) -> None:
        self._directory, self._web, self._backend = work_dir, web, backend
        self._count = 0

    @contextmanager
    def started(self, *names: str) -> Iterator[tuple[Command, int]]:
        self._count += 1
        work_dir = self._directory / f"run{self._count}"
        work_dir.mkdir()
        [port] = free_ports(1)
        words = ["--listen", f"127.0.0.1:{port}", "--http-listen", f"127.0.0.1:{self._web.port}"]
        words += ["--acme", self._web.authority.directory, "--to", self._backend.address]
        each = Command(work_dir, "run", *words, *(f"--tls={name}" for name in names))
        try:
            yield each, port
            each.process.send_signal(signal.SIGINT)
            assert each.process.wait(WAIT_TIMEOUT_S) == 0
            assert each.left_on_disk == []
        finally:
            each.end()


@pytest.fixture
def runs(tmp_path: Path, web: Web, backends: list[Backend], monkeypatch: pytest.MonkeyPatch) -> Runs:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "kept"))
    monkeypatch.delenv("STATE_DIRECTORY", raising=False)
    monkeypatch.setenv("SSL_CERT_FILE", str(web.authority.ca))
    return Runs(tmp_path, web, backends[0])


def test_run_without_config_orders_once_and_stores_the_certificate(web: Web, runs: Runs) -> None:
    web.lead("a.example")
    root, numbers = web.authority.root(), set()
    for _ in range(2):
        with runs.started("a.example") as (_, port):
            found = until(partial(shown_at, port, "a.example", root), "a certificate")
            numbers.add(found["serialNumber"])
            asked = ask(web.port, "/x", fields={"Host": "a.example"})
            assert asked.headers["location"] == "https://a.example/x"

    assert len(numbers) == 1
    assert web.authority.count_log_lines("Issued certificate") == 1


def test_failed_order_is_reported_without_a_self_signed_fallback(runs: Runs, tmp_path: Path) -> None:
    own = tmp_path / "kept/accord-lb/self-signed"
    with runs.started("nowhere.example") as (each, port):
        until(lambda: "nowhere.example: cannot obtain a certificate from" in each.output, lambda: each.output)
        with pytest.raises(ssl.SSLError, match="alert"):
            shown_at(port, "nowhere.example", "")
    assert list(own.iterdir()) == []


def test_non_public_name_gets_a_reusable_self_signed_certificate(runs: Runs, tmp_path: Path) -> None:
    own, numbers = tmp_path / "kept/accord-lb/self-signed/localhost.pem", set()
    for _ in range(2):
        with runs.started("localhost") as (each, port):
            until(lambda: "serving on" in each.output, lambda: each.output)
            assert "localhost: using a self-signed certificate" in each.output
            assert f"--cacert {own}" in each.output
            numbers.add(shown_at(port, "localhost", own.read_text())["serialNumber"])
    assert len(numbers) == 1, "the CA is unchanged, so browsers still trust it"


def test_a_site_of_three_lines_gets_a_certificate_and_a_redirect(
    web: Web, daemon: Make, backends: list[Backend]
) -> None:
    web.lead("example.com")
    # The listeners replace the implicit ones, because a test cannot use ports 80 and 443.
    one = daemon(
        f'{web.authority.section}[listener]\nhttp.address = "127.0.0.1:{web.port}"\n'
        'https = { address = "127.0.0.1:{port}", tls = true }\n'
        f'[site.shop]\nhost = "example.com"\nbackends = "{backends[0].address}"\n'
    ).start()

    assert serves(one, "example.com", web.authority.root())["subjectAltName"] == (("DNS", "example.com"),)
    moved = ask(web.port, "/cart?a=1", fields={"Host": "example.com"})
    assert (moved.status, moved.headers["location"]) == (308, "https://example.com/cart?a=1")


def test_ca_in_a_deny_file_can_still_validate(web: Web, daemon: Make, backends: list[Backend]) -> None:
    web.lead("a.example")
    config = web.config(["a.example"], backends[0]).replace("HERE", "127.0.0.1")
    one = daemon(config + '\n[plugins]\nuse = { use = "ip_filter", deny_file = "deny.txt" }\n', workers=1)
    (one.directory / "deny.txt").write_text("127.0.0.0/8")
    one.start()

    until(lambda: web.authority.count_log_lines("Issued certificate"), one.log)
    assert ask(web.port, "/", fields={"Host": "a.example"}).status == 403
