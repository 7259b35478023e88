"""The webhook's config, its test command, and deliveries to a real receiver."""

import asyncio
import json
from base64 import b64encode
from collections.abc import Awaitable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any

import pytest

from cli.harness import run
from harness.admin_api import CONFIG, AdminHarness
from harness.registries import new_registry
from harness.waiting import until
from harness.webhook import SECRET_PATH, Receiver
from lb.admin.stats.recent_stats import RecentStats
from lb.alarms import active, monitor, notifier, outbox, upstream_watch, webhook
from lb.alarms.backend_checks import backend_findings
from lb.alarms.backend_watch import Diagnosis
from lb.alarms.impact import NEVER_S, UpstreamState
from lb.alarms.messages import KINDS, build_message, demotion_notices, rollback_notices
from lb.alarms.notifier import CollectAlarms, MemberAlarms
from lb.alarms.upstream_facts import upstreams_in_maintenance, upstreams_with_unsampled_clients
from lb.alarms.upstream_watch import Symptoms
from lb.cluster.log.state_machine import AppliedEntry
from lb.cluster.transport.rpc import Replies
from lb.config.load import load
from lb.model import Health
from lb.registry.deploys import Deploy, DeploySettings, DeployStage, StepResult, VersionFigures
from lb.registry.maintenance import Maintenance
from lb.registry.values import Actor, ChangeStamp
from lb.support.wall_clock import wall_time

BACKEND = "127.0.0.1:9001"
NEW_BACKEND = "127.0.0.1:9002"
SHOP = """
[upstream.store]
backends = []
[site.shop]
host = "shop.example"
tls = false
upstream = "store"
"""
LOGIN_AND_MAIL = """
plugins = { use = "forward_auth", upstream = "login", path = "/check" }
[listener.mail]
address = "127.0.0.1:8025"
protocol = "tcp"
upstream = "mail"
[upstream.login]
backends = []
[upstream.mail]
backends = []
"""


@pytest.fixture(autouse=True)
def short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, names in (
        (monitor, "REFRESH_S NOTIFYING_REFRESH_S"),
        (notifier, "POLL_S SETTLE_S TAKEOVER_S"),
        (outbox, "GROUP_S"),
    ):
        for name in names.split():
            monkeypatch.setattr(module, name, 0.05)
    for name in ("END_DELAYS_S", "RETRY_DELAYS_S"):
        monkeypatch.setattr(outbox, name, (0.05,))
    monkeypatch.setattr(active.ActiveAlarm, "should_notify", lambda *_: True)


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with Receiver() as made:
        yield made


def configure(admin_api: AdminHarness, tables: str) -> None:
    instance = admin_api.instance
    instance.path.write_text(CONFIG + tables)
    config = load(str(instance.path), {}).config
    Path(config.instance.data_dir).mkdir(mode=0o700, exist_ok=True)
    instance.config = config


def set_maintenance(admin_api: AdminHarness, *sites: str) -> None:
    store, row = admin_api.instance.memory_store, Maintenance(changed=ChangeStamp(Actor(), 9, wall_time()))
    store.registry = replace(store.registry, maintenance=dict.fromkeys(sites, row))


def deploy_at(stage: DeployStage) -> Deploy:
    settings = DeploySettings(expect=1, addresses=(NEW_BACKEND,))
    return Deploy(changed=ChangeStamp(Actor(), 9, wall_time()), id=7, settings=settings, stage=stage)


def alarms(admin_api: AdminHarness) -> set[str]:
    return {each["alarm"] for each in admin_api.get("/v1/status").plain["alarms"]}


def test_command_reports_the_result_but_never_the_url(admin_api: AdminHarness, receiver: Receiver) -> None:
    assert "has no webhook" in run("notify", "test", admin_api=admin_api).stderr
    receiver.status = 302
    for url, reason in (
        (f"http://127.0.0.1:1/{SECRET_PATH}", "Connection refused"),
        (receiver.url, "status 302"),
    ):
        configure(admin_api, f'[notify]\nurl = "{url}"')
        assert alarms(admin_api) == set()
        result = run("notify", "test", admin_api=admin_api)
        assert (result.exit_code, reason in result.output, alarms(admin_api)) == (1, True, {"notify-failed"})
        assert SECRET_PATH not in result.output
        assert all(SECRET_PATH not in str(admin_api.get(path).plain) for path in ("/v1/config", "/v1/status"))

    receiver.status = 200

    assert run("notify", "test", admin_api=admin_api).exit_code == 0
    assert (receiver.alarms("occurred"), alarms(admin_api)) == (["test"], set())


def test_drain_of_an_unreachable_backend_resolves_nothing(
    admin_api: AdminHarness, receiver: Receiver
) -> None:
    admin_api.set_health("app", BACKEND, Health.UNHEALTHY, "connection refused")
    configure(admin_api, receiver.config)
    until(lambda: "backend-down" in receiver.alarms("started"))

    assert run("backend", "drain", "app", BACKEND, admin_api=admin_api).exit_code == 0
    until(lambda: "backend-down" in receiver.alarms("ended"))

    assert f"[ended] backend-down: app/{BACKEND} may still be down: it was drained" in str(receiver.messages)


def test_lost_zone_is_named_until_a_backend_in_it_responds(
    admin_api: AdminHarness, receiver: Receiver
) -> None:
    backends = ["10.0.1.1:80", "10.0.2.1:80", "10.0.2.2:80"]
    for address in backends:
        assert run("backend", "add", "app", address, admin_api=admin_api).exit_code == 0
        admin_api.set_health("app", address, Health.UNHEALTHY, "no route to host")
    admin_api.set_health("app", backends[0], Health.HEALTHY)
    configure(admin_api, f'[zones]\na = "10.0.1.0/24"\nb = "10.0.2.0/24"\n{receiver.config}')

    until(lambda: "Zone b is unreachable" in str(receiver.messages))

    admin_api.set_health("app", backends[1], Health.UNHEALTHY, "status 503")
    until(lambda: "zone-down" in receiver.alarms("ended"))


def test_message_quotes_no_client_backend_or_file(admin_api: AdminHarness, receiver: Receiver) -> None:
    admin_api.set_health("app", BACKEND, Health.UNHEALTHY, "the body was PRIVATE")
    admin_api.instance.error, admin_api.instance.heavy = "PRIVATE is invalid", ["PRIVATE"]
    configure(admin_api, receiver.config + 'include = "overloaded"')

    until(lambda: receiver.alarms("started") == ["backend-down", "overloaded", "reload-failed"])

    assert "PRIVATE" not in json.dumps(receiver.messages)
    assert "Run `lb backend list app` on a." in json.dumps(receiver.messages)


def test_alarms_of_clients_and_excluded_ones_send_nothing(
    admin_api: AdminHarness, receiver: Receiver
) -> None:
    admin_api.instance.error, admin_api.instance.heavy = "invalid", ["192.0.2.7"]
    configure(admin_api, receiver.config + 'exclude = "reload-failed"')
    admin_api.set_health("app", BACKEND, Health.UNHEALTHY)

    assert until(lambda: receiver.alarms("started")) == ["backend-down"]


def test_hung_receiver_raises_an_alarm_and_gets_the_message_later(
    admin_api: AdminHarness, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    receiver.responds.clear()
    with monkeypatch.context() as patch:
        patch.setattr(webhook, "TIMEOUT_S", 0.2)
        configure(admin_api, receiver.config)
        admin_api.instance.error = "invalid"
        until(lambda: receiver.attempts > 1 and "notify-failed" in alarms(admin_api))

    receiver.responds.set()

    until(lambda: "reload-failed" in receiver.alarms("started") and "notify-failed" not in alarms(admin_api))


def test_member_without_a_quorum_reports_that_itself(admin_api: AdminHarness, receiver: Receiver) -> None:
    admin_api.instance.cluster.leader, admin_api.instance.cluster.quorum = "", False
    configure(admin_api, receiver.config)
    assert until(lambda: receiver.alarms("started")) == ["no-quorum"]

    reply = admin_api.run(admin_api.alarms.notifier.answer_peer(CollectAlarms("b", True, [], [])))

    assert [each.alarm.name for each in reply.notices] == ["no-quorum"], "the leader will report its end"


def test_members_tell_each_other_which_upstreams_work_again(admin_api: AdminHarness) -> None:
    details = {"app": "is down", "blog": "is down", "wiki": "is at risk"}
    reported = [outbox.ReportedAlarm("upstream-down", *each, 0) for each in details.items()]
    notices = [outbox.Notice(each, "started", wall_time(), ("b",)) for each in reported]
    call = CollectAlarms("b", True, [], notices, upstreams={"app": NEVER_S, "blog": 0.0})
    watch = admin_api.alarms.monitor.upstreams
    began = monotonic()

    async def ask() -> dict[str, UpstreamState]:
        watch.symptoms = {"app": Symptoms(worked_at=monotonic())}
        return (await admin_api.alarms.notifier.answer_peer(call)).upstreams

    until(lambda: admin_api.run(ask())["app"].worked_s < NEVER_S)  # A refresh may replace the symptoms.
    assert {name: at >= began for name, at in watch.cluster_outages.items()} == {"app": False, "blog": True}
    assert not admin_api.run(ask())["blog"].is_configured


@pytest.mark.parametrize(
    ("tables", "is_closed"),
    [
        ("", True),
        ('route.acme = { path = "/.well-known/acme-challenge/", skip = "maintenance" }', True),
        ('route.hook = { path = ["/.well-known/acme-challenge/", "/hook"], skip = "maintenance" }', False),
        ('[site.other]\nhost = "other.example"\ntls = false\nupstream = "store"', False),
        ('[listener.raw]\naddress = "127.0.0.1:8081"\nprotocol = "tcp"\nupstream = "store"', False),
    ],
)
def test_upstream_is_in_maintenance_only_if_all_its_routes_are(
    admin_api: AdminHarness, tables: str, is_closed: bool
) -> None:
    configure(admin_api, SHOP + tables)
    set_maintenance(admin_api, "shop")

    closed = upstreams_in_maintenance(admin_api.instance.config, admin_api.instance.store.registry)

    assert closed == ({"store"} if is_closed else set())


def test_standby_is_in_maintenance_only_with_all_upstreams_that_fail_over_to_it(
    admin_api: AdminHarness,
) -> None:
    other = '[site.other]\nhost = "other.example"\ntls = false\nbackends = "10.0.0.1:80"\nfailover = "store"'
    configure(admin_api, SHOP + other)
    instance = admin_api.instance

    set_maintenance(admin_api, "shop")
    assert upstreams_in_maintenance(instance.config, instance.store.registry) == set()
    set_maintenance(admin_api, "shop", "other")
    assert upstreams_in_maintenance(instance.config, instance.store.registry) == {"store", "other"}


@pytest.mark.parametrize(("site", "expected"), [("shop", {"store"}), ("wiki", {"wiki", "login"})])
def test_login_checks_neither_use_nor_close_a_later_tier(
    admin_api: AdminHarness, site: str, expected: set[str]
) -> None:
    wiki = """
        [site.wiki]
        host = "wiki.example"
        tls = false
        backends = "10.0.0.1:80"
        plugins = { use = "forward_auth", upstream = "login", path = "/check" }
        [upstream.login]
        backends = "10.0.0.2:80"
        failover = "store"
    """
    configure(admin_api, SHOP + wiki)
    set_maintenance(admin_api, site)

    assert upstreams_in_maintenance(admin_api.instance.config, admin_api.instance.store.registry) == expected


def test_message_waits_for_the_end_of_maintenance(
    admin_api: AdminHarness, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upstream_watch, "REOPENING_S", 0.0)
    set_maintenance(admin_api, "shop")
    configure(admin_api, SHOP + receiver.config)
    until(lambda: "upstream-down" in alarms(admin_api))
    admin_api.set_health("app", BACKEND, Health.UNHEALTHY)
    assert until(lambda: receiver.alarms("started")) == ["backend-down"]

    set_maintenance(admin_api)

    until(lambda: "store is down" in json.dumps(receiver.messages))
    configure(admin_api, receiver.config)
    until(lambda: "[ended] upstream-down: store was removed" in json.dumps(receiver.messages))


def test_message_about_a_failing_backend_counts_its_requests(admin_api: AdminHarness) -> None:
    instance, recent = admin_api.instance, RecentStats(admin_api.instance)
    recent.take_sample(instance.read_counters())
    for code, count in (("5xx", 114), ("2xx", 46)):
        counter = instance.meters.counter(
            "lb_backend_requests_total", upstream="app", backend=BACKEND, code=code
        )
        instance.meters.view[counter] += count
    admin_api.set_health("app", BACKEND, Health.HEALTHY)
    faults = {("app", BACKEND): Diagnosis("backend-failing", "it returns 5xx")}

    findings = backend_findings(instance, recent.stats(instance.read_counters()), faults, {})

    assert any("114 of 160 requests failed" in each.detail for each in findings)


@pytest.mark.parametrize(
    ("upstream", "code", "expected"),
    [("app", "200", set()), ("app", "503", {"login"}), ("mail", "200", {"mail"})],
)
def test_counters_reveal_the_clients_of_tcp_and_login_upstreams(
    admin_api: AdminHarness, upstream: str, code: str, expected: set[str]
) -> None:
    configure(admin_api, SHOP + LOGIN_AND_MAIL)
    instance, recent = admin_api.instance, RecentStats(admin_api.instance)
    recent.take_sample(instance.read_counters())
    labels = {"listener": "web", "route": "", "upstream": upstream, "method": "GET", "code": code}
    instance.meters.view[instance.meters.counter("lb_requests_total", **labels)] += 1

    figures = recent.stats(instance.read_counters()).figures

    assert upstreams_with_unsampled_clients(instance.config, figures) == expected


def test_next_controller_reports_the_end(tmp_path: Path, receiver: Receiver) -> None:
    with AdminHarness(tmp_path) as first:
        configure(first, receiver.config)
        first.instance.error = "invalid"
        saved = Path(first.instance.config.instance.data_dir, notifier.OUTBOX_FILE)
        until(lambda: json.loads(saved.read_text())[0]["is_done"])

    with AdminHarness(tmp_path) as second:
        configure(second, receiver.config)

        assert until(lambda: receiver.alarms("ended")) == receiver.alarms("started") == ["reload-failed"]


def test_rollback_is_reported_once(admin_api: AdminHarness, receiver: Receiver) -> None:
    deploy = Deploy(
        changed=ChangeStamp(Actor(), 9, wall_time()),
        id=7,
        settings=DeploySettings(expect=1),
        stage=DeployStage.ROLLED_BACK,
        reason="most new backends are unhealthy or gone: PRIVATE",
    )
    store = admin_api.instance.memory_store
    store.registry = replace(store.registry, deploys={"app": deploy})
    configure(admin_api, receiver.config)
    assert (
        "app was rolled back: most new backends are unhealthy or gone. "
        in until(lambda: receiver.messages)[0]["text"]
    )

    admin_api.instance.error = "invalid"
    until(lambda: receiver.alarms("started"))

    assert receiver.alarms("occurred") == ["deploy-rolled-back"]


def test_only_a_new_demotion_is_announced() -> None:
    now = wall_time()
    demotion = AppliedEntry(
        9, 1, new_registry(), True, member_change="demote", member="c", absent_voter="c", at=now
    )
    others = [
        replace(demotion, member="d", absent_voter=""),  # A planned move.
        replace(demotion, member="e", absent_voter="e", replayed=True),
        replace(demotion, member="f", absent_voter="f", at=now - 3_600),
    ]

    message = build_message(list(demotion_notices([demotion, *others], lambda: 0, now)), "a", "id")

    assert message["text"].startswith("[info] voter-demoted: Member c was unavailable for a minute")
    assert "No other member has taken its vote yet." in message["text"]
    assert message["count"] == 1


@pytest.mark.parametrize(
    ("promoted", "tolerance", "effect"),
    [
        ("d", 1, "d has taken its vote, and the cluster tolerates one failure again"),
        ("d", 0, "d has taken its vote, and the cluster tolerates no further failure"),
        ("c", 2, "c has returned and votes again, and the cluster tolerates 2 failures again"),
    ],
)
def test_demotion_names_the_member_that_has_taken_the_vote(
    promoted: str, tolerance: int, effect: str
) -> None:
    demotion = AppliedEntry(
        9, 1, new_registry(), member_change="demote", member="c", absent_voter="c", at=1.0
    )
    promotion = replace(demotion, member_change="promote", member=promoted, at=1.1)
    box = outbox.Outbox()

    box.merge(demotion_notices([demotion, promotion], lambda: tolerance, 2.0))

    assert build_message(box.next_message(0.0), "a", "id")["text"] == (
        "[info] voter-demoted: Member c was unavailable for a minute, and is now a learner. "
        f"{effect}. Run `lb cluster status`."
    )


@pytest.mark.parametrize("name", outbox.ABSENCES)
def test_removal_ends_the_absence_of_a_member_that_the_config_still_lists(name: str) -> None:
    box = outbox.Outbox()
    box.observe({"b": [outbox.ReportedAlarm(name, each, "", 0.0) for each in "ac"]}, (), 0.0, 0.0)
    box.on_delivered(box.next_message(20.0), 20.0)
    missing = outbox.ReportedAlarm("member-missing", "a", "", 30.0, is_due=False)

    box.end_absences_of_removed({"b", "c"}, 30.0)
    box.observe({"b": [missing, outbox.ReportedAlarm(name, "c", "", 0.0)]}, (), 30.0, 30.0)

    assert (
        build_message(box.next_message(40.0), "b", "id")["text"] == f"[ended] {name}: Member a was removed."
    )


def test_rollback_counts_the_failures_and_is_not_sent_during_maintenance() -> None:
    step = StepResult(10, VersionFigures(1000), VersionFigures(160, 114), "failing")
    deploy = replace(deploy_at(DeployStage.ROLLED_BACK), results=(step,), reason="the new version fails")
    box = outbox.Outbox()

    box.merge(rollback_notices({"app": deploy, "store": deploy}, {"store"}, wall_time()))

    [event] = build_message(box.next_message(0), "a", "id")["events"]
    assert event["subject"] == "app/7"
    assert "114 of 160 requests failed on the new version" in event["summary"]


def test_rollback_is_reported_although_the_next_deploy_replaces_it_at_once(
    admin_api: AdminHarness, receiver: Receiver
) -> None:
    configure(admin_api, receiver.config)
    store = admin_api.instance.memory_store

    async def roll_back_and_deploy_again() -> None:
        for stage in (DeployStage.ROLLED_BACK, DeployStage.WAITING):
            registry = replace(store.registry, deploys={"app": deploy_at(stage)})
            store.notify_applied(AppliedEntry(0, 1, registry))

    admin_api.run(roll_back_and_deploy_again())

    assert until(lambda: receiver.alarms("occurred")) == ["deploy-rolled-back"]


def test_waiting_deploy_delays_only_the_alarms_of_its_new_backends(admin_api: AdminHarness) -> None:
    store = admin_api.instance.memory_store
    store.registry = replace(store.registry, deploys={"app": deploy_at(DeployStage.WAITING)})
    for each in (BACKEND, NEW_BACKEND):
        admin_api.set_health("app", each, Health.UNHEALTHY)

    admin_api.run(admin_api.alarms.monitor.refresh())

    findings = [each.finding for each in admin_api.alarms.monitor.latest.values()]
    delayed = [each.subject for each in findings if each.name == "backend-down" and each.delay_s]
    assert delayed == [f"app/{NEW_BACKEND}"]


def test_follower_delivers_what_the_leader_cannot(
    admin_api: AdminHarness, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifier, "TAKEOVER_S", 2.0)
    admin_api.instance.cluster.leader = "b"
    configure(admin_api, receiver.config)
    leader = outbox.Outbox()
    leader.observe({"b": [outbox.ReportedAlarm("disk-full", "b", "", 0.0)]}, (), 0.0, wall_time())

    def fail_and_ask() -> bool:
        leader.on_failed(0.0)
        call = CollectAlarms("b", True, [], list(leader.notices.values()), leader.is_stuck)
        admin_api.run(admin_api.alarms.notifier.answer_peer(call))
        return "disk-full" in json.dumps(receiver.messages)

    assert until(fail_and_ask)


@pytest.mark.parametrize(
    ("leader", "other"),
    [("b", {"is_sender": True}), ("a", {"is_delivering": True})],
    ids=["stall", "election"],
)
def test_member_leaves_a_message_to_another_that_is_sending_it(
    admin_api: AdminHarness,
    receiver: Receiver,
    monkeypatch: pytest.MonkeyPatch,
    leader: str,
    other: dict[str, Any],
) -> None:
    cluster, polls = admin_api.instance.cluster, []
    reply = [MemberAlarms([], [], True, **other)]

    async def ask_all(call: object, own: Awaitable[object], *_: float) -> Replies[object]:
        if not isinstance(call, CollectAlarms):
            return Replies({"a": await own}, {})
        polls.append(call.notices)
        return Replies({"a": await own, "b": reply[0]}, {})

    monkeypatch.setattr(cluster.member, "ask_all", ask_all)
    cluster.leader, admin_api.instance.error = leader, "invalid"
    configure(admin_api, receiver.config)
    until(lambda: sum(map(bool, polls)) >= 10)
    assert receiver.messages == []

    reply[0] = MemberAlarms([], [], True)

    assert until(lambda: receiver.alarms("started")) == ["reload-failed"]


def test_sender_tells_the_others_what_it_is_doing(admin_api: AdminHarness, receiver: Receiver) -> None:
    answer = partial(admin_api.alarms.notifier.answer_peer, CollectAlarms("b", False, [], []))
    assert not admin_api.run(answer()).is_sender  # It has no webhook.
    receiver.responds.clear()
    admin_api.instance.error = "invalid"
    configure(admin_api, receiver.config)

    until(lambda: admin_api.run(answer()).is_delivering)

    assert admin_api.run(answer()).is_sender
    receiver.responds.set()


def test_failure_ends_when_another_member_has_delivered(admin_api: AdminHarness, receiver: Receiver) -> None:
    receiver.status, admin_api.instance.error = 500, "invalid"
    configure(admin_api, receiver.config)
    until(lambda: "notify-failed" in alarms(admin_api))
    answer = admin_api.alarms.notifier.answer_peer
    notices = admin_api.run(answer(CollectAlarms("b", False, [], []))).notices

    admin_api.run(answer(CollectAlarms("b", False, [], [replace(each, is_done=True) for each in notices])))

    assert until(lambda: "notify-failed" not in alarms(admin_api))


def test_costly_backend_checks_do_not_delay_other_alarms(
    admin_api: AdminHarness, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor, "CPU_FRACTION_MAX", 1e-9)
    admin_api.run(admin_api.alarms.monitor.refresh())
    configure(admin_api, receiver.config)

    for state, error in (("started", "invalid"), ("ended", None)):
        admin_api.instance.error = error
        assert until(partial(receiver.alarms, state)) == ["reload-failed"]


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_local_receiver_is_reached_without_the_proxy(
    host: str, admin_api: AdminHarness, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    monkeypatch.setenv("no_proxy", "")
    url = receiver.url.replace("127.0.0.1", host)

    assert admin_api.run(webhook.post_message(url, build_message([], "a", "id"))) == ""


@pytest.mark.parametrize(("written", "sent"), [("a%40b:c%23", "a@b:c#"), ("a:%C3%A4", "a:ä"), ("a:€", "a:€")])
def test_password_is_sent_in_utf8(written: str, sent: str, receiver: Receiver) -> None:
    url = receiver.url.replace("//", f"//{written}@")

    assert asyncio.run(webhook.post_message(url, build_message([], "a", "id"))) == ""
    assert receiver.authorization == f"Basic {b64encode(sent.encode()).decode()}"


@pytest.mark.parametrize("bytes_max", [4_095, 2_000, 1_024, 512])
@pytest.mark.parametrize("names", [["backend-down"] * 200 + ["member-down"], list(KINDS)])
def test_refused_message_is_shortened(receiver: Receiver, bytes_max: int, names: list[str]) -> None:
    alarms = [outbox.ReportedAlarm(name, f"app/{number}", "", 0.0) for number, name in enumerate(names)]
    body = build_message([outbox.Notice(each, "started", 0.0) for each in alarms], "a", "id")
    receiver.bytes_max = bytes_max

    assert asyncio.run(webhook.post_message(receiver.url, body)) == ""

    [message] = receiver.messages
    assert message["count"] == len(names)
    assert message["text"].startswith("[critical]")
    assert message["text"] == body["text"] or "was shortened" in message["text"]


def test_url_in_place_of_the_table_is_not_shown(tmp_path: Path) -> None:
    (tmp_path / "lb.toml").write_text(f'notify = "https://chat.example/PRIVATE"\n{CONFIG}')

    output = run("check", str(tmp_path / "lb.toml")).output

    assert "write [notify]" in output
    assert "PRIVATE" not in output


def test_url_can_come_from_a_file(admin_api: AdminHarness, receiver: Receiver) -> None:
    admin_api.instance.path.with_name("hook.url").write_text(receiver.url + "\n")
    configure(admin_api, '[notify]\nurl_file = "hook.url"')

    assert run("notify", "test", admin_api=admin_api).exit_code == 0


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ('url = "chat.example/PRIVATE"', "not an http:// or https:// URL"),
        ('url_file = "https://chat.example/PRIVATE"', "use url instead of url_file"),
        ('webhook = "https://chat.example/PRIVATE"', "unknown key"),
        ('include = "overloaded"', "has no URL"),
        ('url = "https://chat.example/PRIVATE"\nexclude = "disk-ful"', 'did you mean "disk-full"'),
        ('url = "http://a/PRIVATE"\nexclude = "disk-full"\ninclude = "disk-full"', "both included and"),
    ],
)
def test_config_errors_do_not_show_the_url(tmp_path: Path, keys: str, words: str) -> None:
    (tmp_path / "lb.toml").write_text(f"{CONFIG}[notify]\n{keys}")

    output = run("check", str(tmp_path / "lb.toml")).output

    assert words in output
    assert "PRIVATE" not in output
