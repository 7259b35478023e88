"""Wildcard certificates from Pebble, validated through a BIND primary and its secondary."""

import base64
import json
import os
import signal
import ssl
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from acme import client
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from josepy.jwa import ES256
from josepy.jwk import JWKEC

from e2e.conftest import NO_BACKENDS, Make, MakeGroup
from e2e.tls.test_acme import ordered_before, serves, shown
from harness.acme_servers import KEY_SECRET, PROFILES, ZONE, CachingResolver, Pebble, ReplicatedZone
from harness.daemons.daemon import TOKEN, WAIT_TIMEOUT_S, Daemon, until
from harness.daemons.programs import lb
from lb.certificates.renewal import LOCK_TTL_S

WILDCARD, HOST = f"*.{ZONE}", f"www.{ZONE}"
CHALLENGE = f"_acme-challenge.{ZONE}"
ISSUED, ORDERED = "Issued certificate", "Added order"  # In Pebble's log.


def listener(*names: str) -> str:
    return (
        f'[listener.web]\naddress = "127.0.0.1:{{port}}"\ntls = {{ acme = {list(names)} }}\n'
        "[route.all]\nrespond = { status = 200 }\n"
    )


@pytest.fixture
def zone(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[ReplicatedZone]:
    """The name servers. By default, the secondary lags until the test calls `catch_up`."""
    servers = ReplicatedZone(tmp_path, "* A 127.0.0.1", lagging=getattr(request, "param", True))
    with servers.running():
        yield servers


@pytest.fixture
def ca(tmp_path: Path, zone: ReplicatedZone) -> Iterator[Pebble]:
    """A CA that queries only the secondary."""
    pebble = Pebble(tmp_path, zone.secondary.address, profiles=True)
    with pebble.running():
        yield pebble


def reload(instance: Daemon, config: str) -> None:
    instance.write(config)
    assert instance.admin("/v1/config/reload", "POST").status == 200, instance.log()


@pytest.mark.heavy
def test_three_instances_serve_a_wildcard_from_one_order(
    zone: ReplicatedZone, ca: Pebble, group: MakeGroup
) -> None:
    """The wildcard arrives in a rollout, which cannot replace the local DNS settings."""
    three = group(zone.section + NO_BACKENDS, token=TOKEN)
    for instance in three:
        instance.environ = {"PORT": str(instance.port)}
    three.start()
    rollout = f'{ca.section}[acme_dns]\nprovider = "command"\ncommand = "/bin/false"\n{listener(WILDCARD)}'
    body = {"config": rollout.replace("{port}", "${PORT}")}
    response = three["a"].admin("/v1/rollouts", "POST", body=body)
    assert (response.status, response.json()["skipped_sections"]) == (201, ["acme_dns"])

    until(lambda: zone.primary.lookup(CHALLENGE), three.log)
    zone.catch_up()
    until(lambda: zone.secondary.lookup(CHALLENGE))
    propagated, root = time.monotonic(), ca.root()
    served = [serves(instance, HOST, root) for instance in three]
    print(f"all three serve the wildcard {time.monotonic() - propagated:.1f} s after propagation")

    assert served[0] == served[1] == served[2]
    assert served[0]["subjectAltName"] == (("DNS", WILDCARD),)
    assert (ca.count_log_lines(ORDERED), ca.count_log_lines(ISSUED)) == (1, 1)
    assert zone.primary.lookup(CHALLENGE) == []
    assert "cannot obtain a certificate" not in three.log(1000)


@pytest.mark.heavy
def test_errors_keep_the_current_certificate_until_a_reload_fixes_them(
    zone: ReplicatedZone, ca: Pebble, daemon: Make
) -> None:
    config, wrong_secret = (
        ca.section + listener(WILDCARD) + zone.section,
        base64.b64encode(bytes(32)).decode(),
    )
    one = daemon(config.replace(KEY_SECRET, wrong_secret), workers=1)
    old_root = ordered_before(ca, one, WILDCARD, left=20)
    one.start()

    until(lambda: "NOTAUTH (BADSIG" in one.log(), one.log)
    assert f"the DNS server {zone.primary.address} rejected" in lb(one, "status").out
    reload(one, config + 'propagation_timeout = "1s"')
    until(lambda: f"{zone.secondary.address} returned NOERROR without it" in one.log(), one.log, 45)
    assert shown(one, HOST, old_root)

    # The order process removes its record if the controller dies.
    reload(one, config)
    until(lambda: zone.primary.lookup(CHALLENGE), one.log, 45)
    [first] = zone.primary.lookup(CHALLENGE)
    os.kill(one.controller(), signal.SIGKILL)
    until(lambda: first not in zone.primary.lookup(CHALLENGE), one.log)

    until(lambda: zone.primary.lookup(CHALLENGE), one.log)
    zone.catch_up()
    serves(one, HOST, ca.root())
    assert ca.count_log_lines(ISSUED) == 1
    visible = one.log() + one.admin("/v1/config").text + one.admin("/v1/status").text
    assert KEY_SECRET not in visible
    assert wrong_secret not in visible


def test_shutdown_removes_the_challenge_record(zone: ReplicatedZone, ca: Pebble, daemon: Make) -> None:
    one = daemon(ca.section + zone.section + listener(WILDCARD), workers=1).start()
    until(lambda: zone.primary.lookup(CHALLENGE), one.log)
    one.send(signal.SIGTERM)
    assert one.wait() == 0
    assert zone.primary.lookup(CHALLENGE) == []


@pytest.mark.parametrize("zone", [False], indirect=True, ids=["prompt secondary"])
def test_cluster_obtains_a_domain_its_wildcard_and_a_listed_name(
    zone: ReplicatedZone, ca: Pebble, group: MakeGroup
) -> None:
    """No listener is on port 80. The listed name resolves only through a wildcard record."""
    shop = f"shop.internal.{ZONE}"
    three = group(f'{ca.section}{zone.section}names = "*.internal.{ZONE}"\n{listener(ZONE, WILDCARD, shop)}')
    three.start()
    for instance in three:
        for name in (ZONE, HOST, shop):
            serves(instance, name, ca.root())
    assert (ca.count_log_lines(ORDERED), ca.count_log_lines(ISSUED)) == (3, 3)
    assert three.log(1000).count("resolves only through a wildcard DNS record") == 1


def test_members_outlast_the_cache_of_the_ca_between_a_domain_and_its_wildcard(
    tmp_path: Path, group: MakeGroup
) -> None:
    """Both have the same record. The CA and the members use one resolver, and a named provider."""
    zone = ReplicatedZone(tmp_path, negative_ttl_s=3600)
    resolver = CachingResolver(tmp_path, zone.secondary)
    ca = Pebble(tmp_path, resolver.address)
    provider = zone.section.replace("[acme_dns]", "[acme_dns.providers.bind]").replace(
        f'resolver = "{zone.primary.address}"', f'resolver = "{resolver.address}"'
    )
    with zone.running(), resolver.running(), ca.running():
        three = group(f'{ca.section}{provider}names = "{ZONE}"\n{listener(ZONE, WILDCARD)}').start()
        for instance in three:
            for name in (ZONE, HOST):
                serves(instance, name, ca.root())
        assert (ca.count_log_lines(ORDERED), ca.count_log_lines(ISSUED)) == (2, 2)
        assert "cannot obtain a certificate" not in three.log(1000)


def test_another_member_takes_over_only_after_the_ordering_member_is_killed(
    zone: ReplicatedZone, ca: Pebble, group: MakeGroup
) -> None:
    three = group(ca.section + zone.section + listener(WILDCARD)).start()
    [orphan] = until(lambda: zone.primary.lookup(CHALLENGE), three.log)
    [ordering] = [each for each in three if "requesting a certificate from" in each.log()]
    held_until = time.monotonic() + LOCK_TTL_S + 10
    until(lambda: ca.count_log_lines(ORDERED) > 1 or time.monotonic() > held_until)
    assert ca.count_log_lines(ORDERED) == 1, "the lock is renewed while the record propagates"

    ordering.end()
    killed = time.monotonic()
    until(lambda: len(zone.primary.lookup(CHALLENGE)) == 2, three.log, LOCK_TTL_S + WAIT_TIMEOUT_S)
    print(f"another member published its record {time.monotonic() - killed:.1f} s after the kill")
    zone.catch_up()
    ordering.launch()
    served = [serves(instance, HOST, ca.root()) for instance in three]

    assert served[0] == served[1] == served[2]
    assert (ca.count_log_lines(ORDERED), ca.count_log_lines(ISSUED)) == (2, 1)
    assert zone.primary.lookup(CHALLENGE) == [orphan], "a member removes only its own value"


def revoke(ca: Pebble, instance: Daemon) -> None:
    """Revoke an instance's wildcard certificate, with a request signed by the certificate's key."""
    stem = instance.data_dir / "acme" / f"_.{ZONE}"
    key = JWKEC(key=load_pem_private_key(Path(f"{stem}.key").read_bytes(), None))
    net = client.ClientNetwork(key, alg=ES256, verify_ssl=str(ca.ca))  # type: ignore[arg-type]
    with net.session:
        acme = client.ClientV2(client.ClientV2.get_directory(ca.directory, net), net)
        acme.revoke(x509.load_pem_x509_certificate(Path(f"{stem}.pem").read_bytes()), 1)


def lifetime_s(certificate: dict[str, Any]) -> int:
    """Return the lifetime, which includes the second in `notAfter` (RFC 5280 4.1.2.5)."""
    return (
        ssl.cert_time_to_seconds(certificate["notAfter"])
        - ssl.cert_time_to_seconds(certificate["notBefore"])
        + 1
    )


@pytest.mark.parametrize("zone", [False], indirect=True, ids=["prompt secondary"])
def test_cluster_replaces_a_revoked_certificate_and_changes_its_profile(
    zone: ReplicatedZone, ca: Pebble, group: MakeGroup
) -> None:
    if "profiles" not in json.loads(ca.get(ca.directory))["meta"]:
        pytest.skip("this Pebble has no profiles; put a newer one, such as 2.10, on PATH")
    three = group(f'{ca.section}profile = "classic"\n{zone.section}{listener(WILDCARD)}').start()
    root = ca.root()

    def replacement_of(previous: dict[str, Any]) -> dict[str, Any]:
        three.wait_on_all(lambda each: shown(each, HOST, root) != previous, "a new certificate")
        served = [shown(each, HOST, root) for each in three]
        assert served[0] == served[1] == served[2]
        return served[0]

    first = replacement_of({})
    assert lifetime_s(first) == PROFILES["classic"]
    revoke(ca, three["a"])
    for instance in three:  # A new controller queries the CA without waiting for its Retry-After.
        os.kill(instance.controller(), signal.SIGKILL)
    second = replacement_of(first)
    assert ca.count_log_lines("is a replacement of") == 1

    three.wait_formed()
    for instance in three:
        reload(instance, instance.config.replace("classic", "shortlived"))
    assert lifetime_s(replacement_of(second)) == PROFILES["shortlived"]
    assert ca.count_log_lines(ISSUED) == 3
