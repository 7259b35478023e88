"""
The events of the day. Each one asserts that it had its effect, and returns that evidence as text.

They happen one at a time, so that a fault cannot explain the failures of another event.
"""

import re
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from harness.daemons.daemon import child_pids, is_alive, until
from harness.daemons.tcp_servers import background, run
from harness.needs import program
from lb.errors import ExitCode
from soak.clients import pass_time
from soak.cluster_features import LEARNER
from soak.day.checks import BrokenRelease, DatabaseOutage, KilledBackend
from soak.day.hosts import Host, build_of
from soak.day.journal import SITE
from soak.day.production import ALIAS, Production
from soak.worker_memory import WARM_UP_REQUESTS

DEPLOY = ("--steps=50", "--step-time=12s")
CUT_OFF_S = 10.0  # After the loss of the quorum. The instance then has chosen the database's primary alone.
OVERLOAD_S = 8.0  # After the first rejections.
WARM_UP_BATCH = 2_000  # Requests. Each batch opens new connections.
# A worker is overloaded only if it needs more than 1.5 s for the open streams. It can serve 200,000 plain
# requests per second, so these have a range, a date in an obsolete format, and a path to normalise.
FLOOD = (
    *("--clients=1600", "--max-concurrent-streams=128", "--duration=90"),
    *("--header=range: bytes=0-5", "--header=if-modified-since: Sunday, 06-Nov-94 08:49:37 GMT"),
    f"https://{SITE}/static/./%73ite.css",
)


def wait_for_orders(day: Production) -> None:
    day.wait_for_success("an order", lambda each: each.kind == "order")


def upgrade(day: Production, host: Host, release: Path) -> str:
    """Upgrade one instance in place, as the guide describes."""
    before, old = host.admin("/v1/status").json()["build"], child_pids(host.supervisor)
    with day.autoscaler.pause:
        began = time.monotonic()
        host.install(release)
        host.lb("check")
        host.lb("upgrade")
        host.wait_upgraded()
        host.lb("reload")
        day.cluster.wait_formed()
        day.cluster.leader()
    until(lambda: not any(map(is_alive, old)), "the old processes exit")
    day.upgrades[host.name] = (began, time.monotonic())
    after = host.admin("/v1/status").json()["build"]
    assert before != after == build_of(release), f"the build was {before}, and is {after}"
    wait_for_orders(day)
    return f"{host.name} went from build {before} to {after}"


def warm_worker_up(day: Production, host: Host) -> str:
    """Send the requests after which a worker's memory must be level. The customers would take hours."""
    urls = [f"https://{SITE}{path}" for path in ("/static/site.css", "/")]
    options = ("--clients=4", f"--requests={WARM_UP_BATCH}", f"--connect-to={host.place.address}")
    for _ in range(WARM_UP_REQUESTS // WARM_UP_BATCH):
        summary = day.attacker.within(lambda: run(program("h2load"), *options, *urls)).stdout
        assert f"status codes: {WARM_UP_BATCH} 2xx" in summary, summary
    return f"{host.name} served {WARM_UP_REQUESTS:,} requests"


def deploy_good_release(day: Production) -> str:
    old, new = day.release, day.start_release()
    day.any_host().lb("deploy", "shop", *new.addresses, *DEPLOY, "--require-traffic")
    day.retired[old.name] = time.monotonic()
    old.end()  # Exit status 0 promises that this is safe.
    day.release = new
    for host in day.hosts:
        day.configure(host)
        host.lb("reload")
    day.wait_for_success(new.name, lambda each: each.release == new.name)
    return f"{new.name} replaced {old.name}"


def deploy_broken_release(day: Production) -> str:
    broken, began = day.start_release("pages"), time.monotonic()
    day.any_host().lb("deploy", "shop", *broken.addresses, *DEPLOY, expected=ExitCode.ROLLED_BACK)
    day.retired[broken.name] = time.monotonic()
    day.faults.append(BrokenRelease(began, time.monotonic(), broken.name))
    broken.end()
    wait_for_orders(day)
    served = sum(each.release == broken.name for each in day.journal.read())
    assert served, "no customer reached the broken release"
    return f"{broken.name} was rolled back after {served} responses"


def deploy_unhealthy_release(day: Production) -> str:
    unhealthy = day.start_release("health")
    day.retired[unhealthy.name] = 0.0  # No customer may ever reach it.
    words = ("deploy", "shop", *unhealthy.addresses, *DEPLOY, "--health-timeout=6s")
    day.any_host().lb(*words, expected=ExitCode.ABORTED)
    unhealthy.end()
    return f"the deploy of {unhealthy.name} was aborted"


def add_domain(day: Production) -> str:
    name = f"customer{len(day.domains)}.example.org"
    day.add_dns_record(name)
    day.any_host().lb("host", "add", "shop", name, "--wait", "1m")
    serials = day.certificates(name)
    assert len(serials) == 1, f"the instances present different certificates: {serials}"
    day.announce(name)
    return f"every instance presents the certificate {serials.pop()} for {name}"


def force_renewal(day: Production) -> str:
    old = day.certificates(ALIAS)
    for path in [host.data_dir / f"acme/{ALIAS}.{suffix}" for host in day.hosts for suffix in ("pem", "key")]:
        path.unlink()
    new = until(
        lambda: len(now := day.certificates(ALIAS)) == 1 and now - old, "a new certificate everywhere"
    )
    return f"every instance presents the new certificate {new.pop()}"


def fail_database_over(day: Production, *, is_crash: bool) -> str:
    primary, standby = day.database.wait_until_replicated()
    began = time.monotonic()
    if is_crash:
        day.database.crash(primary)
    else:
        day.database.switch_over(primary, standby)
    day.wait_for_writes(standby)
    ended = time.monotonic()
    day.faults.append(DatabaseOutage(began, ended))
    if is_crash:
        day.database.start(primary)
    assert day.database.wait_until_replicated()[0] == standby
    wait_for_orders(day)
    return f"writes moved from {primary} to {standby} in {ended - began:.0f} s"


def kill_backend(day: Production) -> str:
    address = day.rng.choice(day.release.addresses)

    def wait_for_health(health: str) -> None:
        until(lambda: all(each.backends("shop")[address]["health"] == health for each in day.hosts), health)

    wait_for_health("healthy")
    began = time.monotonic()
    day.release.kill(address)
    day.faults.append(KilledBackend(began, time.monotonic(), address))
    wait_for_health("unhealthy")
    day.release.start()
    wait_for_health("healthy")
    return f"every instance saw {address} fail and recover"


def purge_file(day: Production) -> str:
    confirmed = day.features.replace_and_purge_file(day.any_host())
    assert confirmed == set(day.cluster.members), f"only {sorted(confirmed)} have confirmed the purge"
    return "every instance has confirmed the purge of a file on its disk"


def exceed_shared_limit(day: Production) -> str:
    sender, before = day.any_host(), len(day.features.problems)
    day.features.check_shared_limit(day.cluster, sender)
    assert not day.features.problems[before:], day.features.problems[before:]
    return f"every instance refused a client that had used its burst on {sender.name}"


def cut_member_off(day: Production, *, role: str) -> str:
    """Cut a member off from the other members. Its customers and backends can still reach it."""
    roles = {day.cluster.leader().name: "leader", LEARNER: "learner"}
    victim = day.rng.choice([each for each in day.hosts if roles.get(each.name, "follower") == role])
    others = [each for each in day.hosts if each is not victim]
    with day.autoscaler.pause:
        day.network.isolate(victim.name, [each.name for each in others])
        until(lambda: not victim.status()["quorum"], f"{victim.name} loses the quorum")
        until(lambda: all(each.status()["leader"] not in ("", victim.name) for each in others), "a leader")
        for each in others:
            day.autoscaler.replace_backend(each)
        refused = victim.admin("/v1/locks/cut-off", "PUT", body={"owner": "day", "ttl": "10s"})
        assert refused.status >= 500, f"{victim.name} acknowledged a write without a quorum: {refused.text}"
        pass_time(CUT_OFF_S)
        wait_for_orders(day)
        assert not day.autoscaler.is_applied_on(victim), f"changes still reach {victim.name}"
        day.network.heal()
        day.cluster.wait_formed()
        until(lambda: all(map(day.autoscaler.is_applied_on, day.hosts)), f"{victim.name} catches up")
        day.cluster.leader()
    return f"{victim.name} served customers without a quorum, refused a write, and caught up"


def overload(day: Production) -> str:
    """Flood the first instance from one address. The others show the memory of an undisturbed worker."""
    victim, log = day.hosts[0], day.output / "flood.log"
    before = victim.metric("lb_worker_shed_total")
    command = [program("h2load"), f"--connect-to={victim.place.address}", *FLOOD]

    def alarm() -> str:
        alarms = victim.admin("/v1/status").json()["alarms"]
        return "".join(each["text"] for each in alarms if each["alarm"] == "overloaded")

    flood = background(command, log, signal.SIGKILL)
    day.attacker.within(flood.__enter__)
    try:
        until(lambda: victim.metric("lb_worker_shed_total") > before, "load shedding")
        until(lambda: re.search(rf"\b{day.attacker.address}\b", alarm()), "an alarm that names the attacker")
        wait_for_orders(day)
        pass_time(OVERLOAD_S)
    finally:
        flood.__exit__(None, None, None)
    wait_for_orders(day)
    return (
        f"{victim.name} shed {victim.metric('lb_worker_shed_total') - before:,.0f} requests and connections"
    )


EVENTS: dict[str, Callable[[Production], str]] = {
    "good release": deploy_good_release,
    "broken release": deploy_broken_release,
    "unhealthy release": deploy_unhealthy_release,
    "new domain": add_domain,
    "forced renewal": force_renewal,
    "database switchover": partial(fail_database_over, is_crash=False),
    "database crash": partial(fail_database_over, is_crash=True),
    "backend killed": kill_backend,
    "leader cut off": partial(cut_member_off, role="leader"),
    "follower cut off": partial(cut_member_off, role="follower"),
    "learner cut off": partial(cut_member_off, role="learner"),
    "purge": purge_file,
    "shared limit": exceed_shared_limit,
    "overload": overload,
}
