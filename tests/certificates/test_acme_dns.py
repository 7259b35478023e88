"""Publishing DNS-01 records on real BIND servers, through each provider."""

import base64
import json
import socket
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, cast
from urllib.parse import parse_qsl, urlsplit

import dns.name
import pytest
from soak.netns import ip, isolate_thread_network

from harness.acme_servers import (
    CHALLENGE_ZONE,
    DELEGATED_ZONE,
    KEY_SECRET,
    READ_ONLY_ZONE,
    ZONE,
    CachingResolver,
    ReplicatedZone,
)
from harness.daemons.daemon import free_ports
from harness.waiting import until
from lb.certificates.order import dns_challenge, dns_lookup, dns_providers
from lb.certificates.order.dns_challenge import DnsChallenge
from lb.certificates.order.dns_providers import PROVIDERS, DnsChallengeError, TxtRecord
from lb.certificates.order.order_messages import CacheWait, DnsSettings, Progress, RecordInUse
from lb.config.sections.acme import AcmeDns

RECORDS = f"""
*.apps A 192.0.2.1
own.apps A 192.0.2.1
*.aliases CNAME own.apps
_acme-challenge.delegated CNAME hop
hop CNAME delegated.{CHALLENGE_ZONE}.
*.home CNAME home.{CHALLENGE_ZONE}.
_acme-challenge.home CNAME home.{CHALLENGE_ZONE}.
_acme-challenge.option CNAME -v
_acme-challenge.pipe CNAME a|b
_acme-challenge.loop CNAME _acme-challenge.loop
"""
CHALLENGE = f"_acme-challenge.{ZONE}"
RFC2136_KEYS = {"server": None, "key_name": None, "token": ""}
CLOUDFLARE_TOKEN = "the-cloudflare-token-of-the-tests"


@pytest.fixture(scope="module")
def zone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReplicatedZone]:
    servers = ReplicatedZone(tmp_path_factory.mktemp("bind"), RECORDS)
    with servers.running():
        yield servers


@pytest.fixture(autouse=True)
def _fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dns_challenge, "POLL_S", 0.05)


def settings_for(zone: ReplicatedZone, **changes: Any) -> DnsSettings:
    settings = dict(AcmeDns.model_validate(zone.settings)) | {"propagation_timeout": 30.0} | changes
    return cast("DnsSettings", settings)


@contextmanager
def publish(
    zone: ReplicatedZone,
    hostname: str,
    value: str = "value",
    warnings: list[str] | None = None,
    events: list[Progress] | None = None,
    **changes: Any,
) -> Iterator[None]:
    """Publish a value. Without `warnings`, any warning fails the test."""
    warn = pytest.fail if warnings is None else warnings.append
    report = (events if events is not None else []).append
    challenge = DnsChallenge(settings_for(zone, **changes), hostname, warn, report)
    with challenge.published(value, shares_resolver=True):
        yield


def failure(zone: ReplicatedZone, hostname: str = ZONE, **changes: Any) -> str:
    with pytest.raises(DnsChallengeError) as raised, publish(zone, hostname, **changes):
        pass
    assert KEY_SECRET not in str(raised.value)
    return str(raised.value)


def test_domain_and_wildcard_values_coexist_and_are_removed_separately(zone: ReplicatedZone) -> None:
    with publish(zone, ZONE, "domain"):
        with publish(zone, f"*.{ZONE}", "-wildcard"):
            assert zone.secondary.lookup(CHALLENGE) == ["-wildcard", "domain"]
        assert zone.primary.lookup(CHALLENGE) == ["domain"]
    assert zone.primary.lookup(CHALLENGE) == []


def test_value_is_removed_if_the_validation_fails(zone: ReplicatedZone) -> None:
    with pytest.raises(ZeroDivisionError), publish(zone, ZONE):
        raise ZeroDivisionError
    assert zone.primary.lookup(CHALLENGE) == []


def test_cname_delegation_is_followed_into_another_zone(zone: ReplicatedZone) -> None:
    with publish(zone, f"*.delegated.{ZONE}"):
        assert zone.secondary.lookup(f"delegated.{CHALLENGE_ZONE}") == ["value"]
    assert zone.primary.lookup(f"delegated.{CHALLENGE_ZONE}") == []


def test_ns_delegation_makes_the_record_its_own_zone(zone: ReplicatedZone) -> None:
    with publish(zone, f"*.child.{ZONE}"):
        assert zone.secondary.lookup(DELEGATED_ZONE) == ["value"]
    assert zone.primary.lookup(DELEGATED_ZONE) == []


def test_wildcard_cname_is_not_a_delegation(zone: ReplicatedZone) -> None:
    with publish(zone, f"*.aliases.{ZONE}"):
        assert zone.secondary.lookup(f"_acme-challenge.aliases.{ZONE}") == ["value"]
        assert zone.primary.lookup(f"own.apps.{ZONE}") == []


def test_delegation_to_the_target_of_the_wildcard_is_followed(zone: ReplicatedZone) -> None:
    with publish(zone, f"*.home.{ZONE}"):
        assert zone.secondary.lookup(f"home.{CHALLENGE_ZONE}") == ["value"]


@pytest.mark.parametrize("hostname", [f"loop.{ZONE}", f"*.loop.{ZONE}"])
def test_explicit_delegation_replaces_the_cname_lookup(zone: ReplicatedZone, hostname: str) -> None:
    target, events = f"explicit.{CHALLENGE_ZONE}", list[Progress]()
    with publish(zone, hostname, events=events, delegation={f"loop.{ZONE}": target}):
        assert zone.secondary.lookup(target) == ["value"]
        assert events == [RecordInUse(f"{target}.", dns_providers.UPDATE_TTL_S)]


def test_fixed_delay_can_replace_the_check(zone: ReplicatedZone, tmp_path: Path) -> None:
    settings = write_program(tmp_path / "publishes nothing", "#!/bin/sh")
    settings["propagation_delay"] = 0.3
    assert "did not reach all name servers" in failure(zone, propagation_timeout=0.1, **settings)

    started = time.monotonic()
    with publish(zone, ZONE, propagation_check=False, **settings):
        assert time.monotonic() - started >= 0.3


@pytest.mark.parametrize("is_checked", [False, True])
def test_lookups_leave_no_stale_answer_in_a_resolver(tmp_path: Path, is_checked: bool) -> None:
    """The CA uses the same resolver, which would remember a missing record for an hour."""
    zone = ReplicatedZone(tmp_path, RECORDS, negative_ttl_s=3600)
    resolver = CachingResolver(tmp_path, zone.primary)
    servers = [zone.primary.address, *[resolver.address] * is_checked]
    settings: dict[str, Any] = {"resolver": [resolver.address], "propagation_servers": servers}

    def fail_on_wait(event: Progress) -> None:
        assert isinstance(event, RecordInUse)

    with zone.primary.running(), resolver.running():
        for host in (ZONE, f"aliases.{ZONE}", f"delegated.{ZONE}", f"home.{ZONE}"):
            challenge = DnsChallenge(settings_for(zone, **settings), f"*.{host}", pytest.fail, fail_on_wait)
            with challenge.published("value", shares_resolver=True):
                assert resolver.lookup(f"_acme-challenge.{host}") == ["value"]


@pytest.mark.parametrize("is_checked", [False, True])
def test_answer_that_a_resolver_has_cached_is_outlasted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_checked: bool
) -> None:
    """If only the resolver is checked, the lookups cannot avoid it, and the timeout is too short."""
    monkeypatch.setattr(dns_lookup.DnsLookup, "name_servers", lambda *_: {})
    zone, events = ReplicatedZone(tmp_path, negative_ttl_s=4), list[Progress]()
    resolver = CachingResolver(tmp_path, zone.primary)
    settings: dict[str, Any] = {
        "resolver": [resolver.address],
        "propagation_servers": [resolver.address if is_checked else zone.primary.address],
        "propagation_timeout": 0.1,
    }
    with zone.primary.running(), resolver.running():
        assert resolver.lookup(CHALLENGE) == []
        with publish(zone, ZONE, events=events, **settings):
            assert resolver.lookup(CHALLENGE) == ["value"]
    assert [type(each) for each in events] == [CacheWait, RecordInUse]


@pytest.mark.parametrize(
    ("host", "hidden"), [("shop.apps", True), ("shop.aliases", True), ("own.apps", False), ("absent", False)]
)
def test_host_that_resolves_only_through_a_wildcard_causes_a_warning(
    zone: ReplicatedZone, host: str, hidden: bool
) -> None:
    warnings: list[str] = []
    with publish(zone, f"{host}.{ZONE}", warnings=warnings):
        pass
    assert [f"{host}.{ZONE}. resolves only through a wildcard" in each for each in warnings] == [
        True
    ] * hidden


@pytest.mark.parametrize(
    ("hostname", "changes", "code"),
    [
        (ZONE, {"token": base64.b64encode(b"wrong").decode()}, "NOTAUTH (BADSIG"),
        (ZONE, {"key_name": "other"}, "NOTAUTH (BADKEY"),
        (ZONE, {"key_algorithm": "hmac-sha512"}, "NOTAUTH (BADKEY"),
        (READ_ONLY_ZONE, {}, "REFUSED; check the key"),
    ],
)
def test_rejected_update_names_the_server_the_zone_and_the_response_code(
    zone: ReplicatedZone, hostname: str, changes: dict[str, str], code: str
) -> None:
    message = failure(zone, hostname, **changes)
    assert f"the DNS server {zone.primary.address} rejected" in message
    assert f"in zone {hostname}. with key" in message
    assert code in message


def test_zone_that_the_server_does_not_have_is_reported(zone: ReplicatedZone) -> None:
    other = dns.name.from_text("other.test")
    with pytest.raises(DnsChallengeError, match=r"zone other\.test\. with key accord: NOTAUTH; check that"):
        PROVIDERS["rfc2136"](settings_for(zone), "present", TxtRecord(other, other, "value"))


@pytest.mark.parametrize(
    ("flags", "message"), [(0xA809, ": NOTAUTH;"), (0xA800, "NOERROR (invalid response")]
)
def test_unsigned_response_is_reported_with_its_code(zone: ReplicatedZone, flags: int, message: str) -> None:
    """Knot and PowerDNS do not sign some errors."""

    def respond(listener: socket.socket) -> None:
        for _ in ("present", "cleanup"):
            with listener.accept()[0] as sock, sock.makefile("rb") as stream:
                update = stream.read(int.from_bytes(stream.read(2)))
                sock.sendall(b"\0\x0c" + update[:2] + flags.to_bytes(2) + bytes(8))

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as thread:
        listener.settimeout(30)
        thread.submit(respond, listener)
        assert message in failure(zone, server=f"127.0.0.1:{listener.getsockname()[1]}")


def test_lookup_and_connection_errors_are_reported(zone: ReplicatedZone) -> None:
    closed = f"127.0.0.1:{free_ports(1)[0]}"
    assert f"to the DNS server {closed}: Connection refused" in failure(zone, server=closed)
    assert "more than 8 CNAME records" in failure(zone, f"loop.{ZONE}")
    assert "no DNS zone contains _acme-challenge.other.test." in failure(zone, "other.test")


def replicate_when_published(zone: ReplicatedZone) -> None:
    until(lambda: zone.primary.lookup(CHALLENGE))
    zone.catch_up()


def test_lagging_secondary_is_awaited(tmp_path: Path) -> None:
    zone = ReplicatedZone(tmp_path, lagging=True)
    with zone.running(), ThreadPoolExecutor(1) as thread:
        message = failure(zone, propagation_timeout=0.5)
        assert f"within 0.5 s: {zone.secondary.address} returned NXDOMAIN without it" in message
        assert zone.primary.lookup(CHALLENGE) == []

        thread.submit(replicate_when_published, zone)
        with publish(zone, ZONE):
            assert zone.secondary.lookup(CHALLENGE) == ["value"]


def test_unreachable_server_is_skipped_only_if_another_confirms(
    zone: ReplicatedZone, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dns_lookup, "QUERY_TIMEOUT_S", 0.5)
    closed, warnings = f"127.0.0.1:{free_ports(1)[0]}", list[str]()
    with publish(zone, ZONE, warnings=warnings, propagation_servers=[zone.primary.address, closed]):
        pass
    assert warnings == [f"the name server {closed} did not respond, so the challenge was not checked there"]
    assert f"{closed} did not respond" in failure(zone, propagation_servers=[closed], propagation_timeout=0.1)


@pytest.mark.needs("root", "ip")
def test_authoritative_servers_are_found_through_ns_records(tmp_path: Path) -> None:
    def in_namespace() -> None:
        isolate_thread_network()
        ip("address", "add", "127.0.0.2/8", "dev", "lo")
        # The IPv6 address has no route, as on a machine with only IPv4.
        zone = ReplicatedZone(
            tmp_path, "ns2 AAAA 2001:db8::1", lagging=True, hosts=("127.0.0.1", "127.0.0.2")
        )
        with zone.running(), ThreadPoolExecutor(1) as thread:
            assert f"ns2.{ZONE}. (127.0.0.2) returned NXDOMAIN" in failure(zone, propagation_timeout=0.5)
            thread.submit(replicate_when_published, zone)
            with publish(zone, ZONE):
                assert zone.secondary.lookup(CHALLENGE) == ["value"]

    with ThreadPoolExecutor(1) as namespace:
        namespace.submit(in_namespace).result()


def write_program(path: Path, text: str) -> dict[str, Any]:
    """Write an executable file, and return the settings that select it."""
    path.write_text(text)
    path.chmod(0o755)
    return RFC2136_KEYS | {"provider": "command", "command": str(path)}


def test_command_receives_the_action_the_record_name_and_the_value(
    zone: ReplicatedZone, tmp_path: Path
) -> None:
    program = f"""#!{sys.executable}
import sys, dns.query, dns.tsig, dns.update
action, name, value = sys.argv[1:]
assert name.endswith(".")
update = dns.update.UpdateMessage("{CHALLENGE_ZONE}", keyring=dns.tsig.Key("accord", "{KEY_SECRET}"))
update.add(name, 1, "TXT", value) if action == "present" else update.delete(name, "TXT", value)
dns.query.tcp(update, "127.0.0.1", port={zone.primary.port})
"""
    with publish(zone, f"delegated.{ZONE}", **write_program(tmp_path / "dns hook", program)):
        assert zone.secondary.lookup(f"delegated.{CHALLENGE_ZONE}") == ["value"]
    assert zone.primary.lookup(f"delegated.{CHALLENGE_ZONE}") == []


def test_command_failures_are_reported(
    zone: ReplicatedZone, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = write_program(tmp_path / "hook", "#!/bin/sh\necho first >&2; echo no access >&2; exit 3")
    assert f"hook present {CHALLENGE}.` exited with status 3: no access" in failure(zone, **settings)
    assert "No such file" in failure(zone, **settings | {"command": str(tmp_path / "absent")})
    monkeypatch.setattr(dns_providers, "COMMAND_TIMEOUT_S", 0.1)
    settings = write_program(tmp_path / "slow", "#!/bin/sh\nexec sleep 60")
    assert "did not finish within 0.1 s" in failure(zone, **settings)


@pytest.mark.parametrize("host", ["option", "pipe"])
def test_command_never_receives_a_cname_target_with_special_characters(
    zone: ReplicatedZone, tmp_path: Path, host: str
) -> None:
    settings = write_program(tmp_path / "hook", f"touch {tmp_path}/ran; exit 1")

    assert "is not a valid record name" in failure(zone, f"{host}.{ZONE}", **settings)
    assert not (tmp_path / "ran").exists()


class FakeCloudflare(HTTPServer):
    """A stand-in for the four API calls that Accord uses. It publishes its records in BIND."""

    def __init__(self, zone: ReplicatedZone) -> None:
        super().__init__(("127.0.0.1", 0), CloudflareHandler)
        self.records: dict[str, dict[str, Any]] = {}
        self.rejects_deletes = False
        self._bind = settings_for(zone)

    def call(self, method: str, path: str, query: dict[str, str], body: Any) -> tuple[int, Any]:
        """Return the status, and the result or the error code."""
        match method, path.split("/")[1:]:
            case "GET", ["zones"]:
                zones = [{"id": "z0", "status": "moved"}, {"id": "z1", "status": "active"}]
                return 200, zones if query["name"] == ZONE else []
            case "GET", ["zones", "z1", "dns_records"]:
                return 200, [each for each in self.records.values() if query.items() <= each.items()]
            case "POST", ["zones", "z1", "dns_records"]:
                record = body | {"id": body["content"].strip('"')}
                if record["id"] in self.records:
                    return 400, 81058
                self.records[record["id"]] = record
                return 200, self._update("present", record)
            case "DELETE", ["zones", "z1", "dns_records", record_id] if not self.rejects_deletes:
                return 200, self._update("cleanup", self.records.pop(record_id))
        return 403, 10000

    def _update(self, action: dns_providers.Action, record: dict[str, Any]) -> dict[str, Any]:
        names = map(dns.name.from_text, (ZONE, record["name"]))
        PROVIDERS["rfc2136"](self._bind, action, TxtRecord(next(names), next(names), record["id"]))
        return record


class CloudflareHandler(BaseHTTPRequestHandler):
    server: FakeCloudflare

    def do_GET(self) -> None:
        assert self.headers["User-Agent"].startswith("accord-lb/")
        url, credentials = urlsplit(self.path), self.headers["Authorization"]
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "null")
        status, result = 403, 9109
        if credentials == f"Bearer {CLOUDFLARE_TOKEN}":
            status, result = self.server.call(self.command, url.path, dict(parse_qsl(url.query)), body)
        errors = [] if status == 200 else [{"code": result, "message": f"Rejected {credentials}"}]
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps({"success": not errors, "errors": errors, "result": result}).encode())

    do_POST = do_DELETE = do_GET  # noqa: N815  # http.server requires these names.

    def log_message(self, *_: object) -> None:
        """Suppress logging."""


@pytest.fixture
def cloudflare(zone: ReplicatedZone, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeCloudflare]:
    with FakeCloudflare(zone) as server:
        monkeypatch.setattr(dns_providers, "CLOUDFLARE_API", f"http://127.0.0.1:{server.server_port}")
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


CLOUDFLARE: dict[str, Any] = RFC2136_KEYS | {"provider": "cloudflare", "token": CLOUDFLARE_TOKEN}


def test_cloudflare_adds_and_removes_single_values(zone: ReplicatedZone, cloudflare: FakeCloudflare) -> None:
    with publish(zone, ZONE, "domain", **CLOUDFLARE):
        # After a crash, the CA may repeat a challenge whose record still exists.
        with (
            publish(zone, f"*.{ZONE}", "again", **CLOUDFLARE),
            publish(zone, f"*.{ZONE}", "again", **CLOUDFLARE),
        ):
            assert zone.secondary.lookup(CHALLENGE) == ["again", "domain"]
        assert list(cloudflare.records) == ["domain"]
    assert cloudflare.records == {}


@pytest.mark.usefixtures("cloudflare")
def test_cloudflare_errors_are_reported_without_the_token(zone: ReplicatedZone) -> None:
    message = failure(zone, **CLOUDFLARE | {"token": "a-wrong-token"})
    assert message.endswith("returned 403 for GET /zones: Rejected Bearer *** (code 9109)")
    assert f"Cloudflare lists no zone {CHALLENGE_ZONE} for" in failure(zone, CHALLENGE_ZONE, **CLOUDFLARE)


def test_failed_cleanup_is_only_a_warning(zone: ReplicatedZone, cloudflare: FakeCloudflare) -> None:
    cloudflare.rejects_deletes, warnings = True, list[str]()
    with publish(zone, f"leftover.{ZONE}", warnings=warnings, **CLOUDFLARE):
        pass
    [warning] = warnings
    assert f'"value" remains at _acme-challenge.leftover.{ZONE}. and must be removed' in warning
