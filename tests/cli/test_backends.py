"""CLI commands for upstreams and backends."""

import tomllib
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result

from cli.harness import json_of, run
from harness.admin_api import AdminHarness
from harness.fake_admin import fake_admin
from lb.config.load import load


def test_upstreams_are_listed_and_shown(admin_api: AdminHarness) -> None:
    listed = run("upstream", "list", admin_api=admin_api).stdout.splitlines()
    shown = run("backend", "list", "app", admin_api=admin_api).stdout.splitlines()

    assert listed[0].split()[0] == "UPSTREAM"
    assert [line.split()[0] for line in listed[1:]] == ["app", "images"]
    assert [line.split()[0] for line in shown[1:]] == ["127.0.0.1:9001", "127.0.0.1:9002"]
    assert run("backend", "list", admin_api=admin_api).stdout.splitlines()[:4] == ["app:", *shown]
    for view in ([], ["--per-instance"]):
        assert "images:" in run("backend", "list", *view, admin_api=admin_api).stdout
    assert json_of(run("backend", "list", "app", "-o", "json", admin_api=admin_api))["name"] == "app"


def test_unknown_resource_is_exit_status_14(admin_api: AdminHarness) -> None:
    for words in (["backend", "list", "no"], ["backend", "drain", "app", "10.0.0.1:1"]):
        result = run(*words, admin_api=admin_api)
        assert result.exit_code == 14
        assert result.stdout == ""


def test_empty_name_is_a_usage_error(admin_api: AdminHarness) -> None:
    for words in (["backend", "remove", "app", ""], ["maintenance", "on", ""], ["deploy", "", "10.0.0.1:1"]):
        result = run(*words, admin_api=admin_api)
        assert (result.exit_code, "is empty" in result.stderr) == (2, True)


def test_export_is_valid_config(admin_api: AdminHarness) -> None:
    run("backend", "add", "images", "127.0.0.1:9004", "--weight", "3", "--backup", admin_api=admin_api)
    run("backend", "drain", "images", "one", admin_api=admin_api)

    result = run("upstream", "export", "images", admin_api=admin_api)

    assert tomllib.loads(result.stdout)["backends"] == [
        {"address": "127.0.0.1:9003", "name": "one", "weight": 3},
        {"address": "127.0.0.1:9004", "weight": 3, "backup": True},
    ]
    assert "one is draining" in result.stderr


@pytest.mark.parametrize("table", ['[site.app]\nhost = "*"\ntls = false', "[upstream.app]"])
def test_export_fits_the_table_that_has_the_list(admin_api: AdminHarness, tmp_path: Path, table: str) -> None:
    exported = run("upstream", "export", "app", admin_api=admin_api).stdout
    file = tmp_path / "exported.toml"
    file.write_text(f'[listener.web]\naddress = "127.0.0.1:8080"\n{table}\n{exported}health.path = "/up"\n')

    upstream = load(str(file), {}).config.upstream["app"]

    assert [each.address for each in upstream.backends or ()] == ["127.0.0.1:9001", "127.0.0.1:9002"]


@pytest.mark.parametrize("address", ["unix:/run/${name}.sock", "unix:/run/\U00020bb7.sock"])
def test_export_escapes_an_address_for_the_config_file(
    admin_api: AdminHarness, tmp_path: Path, address: str
) -> None:
    upstream = admin_api.get("/v1/upstreams/app").plain
    upstream["backends"][0]["address"] = address
    with fake_admin() as fake:
        fake.respond("GET /v1/upstreams/app", upstream)
        exported = run("upstream", "export", "app", LB_ADMIN=fake.address).stdout
    file = tmp_path / "exported.toml"
    file.write_text(
        f'[listener.web]\naddress = "127.0.0.1:8080"\nupstream = "app"\n[upstream.app]\n{exported}'
    )

    assert address in [each.address for each in load(str(file), {}).config.upstream["app"].backends or ()]


def test_export_names_what_is_only_temporary(admin_api: AdminHarness) -> None:
    run("backend", "set", "app", "127.0.0.1:9001", "--weight", "0", "--for", "1h", admin_api=admin_api)
    run("backend", "add", "app", "127.0.0.1:9004", "--ttl", "1h", admin_api=admin_api)

    notes = run("upstream", "export", "app", admin_api=admin_api).stderr.splitlines()

    assert [each.partition(",")[0] for each in notes] == [
        "127.0.0.1:9001 has a temporary change",
        "127.0.0.1:9004 has a lease",
    ]


def test_export_leaves_out_backends_that_a_deploy_has_replaced(admin_api: AdminHarness) -> None:
    upstream = admin_api.get("/v1/upstreams/app").plain
    upstream["backends"][0] |= {"state": "draining", "replaced": True}
    with fake_admin() as fake:
        fake.respond("GET /v1/upstreams/app", upstream)
        result = run("upstream", "export", "app", LB_ADMIN=fake.address)

    assert tomllib.loads(result.stdout)["backends"] == [{"address": "127.0.0.1:9002"}]
    assert result.stderr == "127.0.0.1:9001 was replaced by a deploy, so it is not exported\n"


def test_backend_lifecycle(admin_api: AdminHarness) -> None:
    address = "127.0.0.1:9009"

    def backend(word: str, *words: str) -> Result:
        return run("backend", word, "app", address, *words, admin_api=admin_api)

    added = backend("add", "--weight", "3", "--label", "zone=b", "--note", "more load")
    assert added.exit_code == 0
    assert added.stderr == f"added {address} (revision 3)\n"
    now = admin_api.backend(address)
    assert (now["weight"], now["labels"]) == (3, {"zone": "b"})
    assert now["changed"]["by"]["note"] == "more load"
    assert "updated existing backend" in backend("add", "--weight", "4").stderr
    assert backend("add", "--new").exit_code == 5
    assert backend("set", "--weight", "5", "--label", "zone=").exit_code == 0
    assert admin_api.backend(address)["labels"] == {}
    for word, state in (("drain", "draining"), ("enable", "active")):
        assert backend(word).exit_code == 0
        assert admin_api.backend(address)["state"] == state
    assert json_of(backend("remove", "-o", "json"))["routed"] is True
    assert backend("remove").exit_code == 14


def test_a_named_backend_can_move(admin_api: AdminHarness) -> None:
    run("backend", "add", "app", "127.0.0.1:9009", "--name", "two", admin_api=admin_api)
    run("backend", "set", "app", "two", "--address", "127.0.0.1:9010", admin_api=admin_api)

    assert admin_api.backend("two")["address"] == "127.0.0.1:9010"


def test_the_last_backend_is_kept_unless_forced(admin_api: AdminHarness) -> None:
    run("backend", "remove", "app", "127.0.0.1:9001", admin_api=admin_api)

    refused = run("backend", "drain", "app", "127.0.0.1:9002", admin_api=admin_api)

    assert refused.exit_code == 5
    assert "without an active backend" in refused.stderr
    forced = run("backend", "drain", "app", "127.0.0.1:9002", "--force", admin_api=admin_api)
    assert forced.exit_code == 0


def test_a_write_can_be_conditional(admin_api: AdminHarness) -> None:
    words = ("backend", "set", "app", "127.0.0.1:9001", "--weight", "3")
    assert run(*words, "--if-match", "99", admin_api=admin_api).exit_code == 5
    assert run(*words, "--if-match", "1", admin_api=admin_api).exit_code == 0


def test_a_drain_waits_for_the_last_request(admin_api: AdminHarness) -> None:
    meters = admin_api.instance.meters
    labels = {"upstream": "app", "backend": "127.0.0.1:9001"}
    slot = meters.gauge("lb_backend_requests_in_flight", **labels)
    meters.view[slot] = 2
    words = ("backend", "drain", "app", "127.0.0.1:9001", "--wait")

    late = run(*words, "50ms", admin_api=admin_api)
    meters.view[slot] = 0
    done = run(*words, "5s", admin_api=admin_api)

    assert late.exit_code == 11
    assert "is not drained yet: 2 requests on a" in late.stderr
    assert done.exit_code == 0
    assert "left on" in late.stderr
    assert "left on" not in done.stderr, "nothing to wait for"


def test_drain_is_incomplete_while_a_member_may_not_have_applied_it() -> None:
    """The caller is about to stop the backend."""
    path, here = "/v1/upstreams/app/backends/x:1", {"revision": 7, "in_flight": 0}
    with fake_admin() as fake:
        fake.respond(f"PATCH {path}", {"revision": 7, "routed": True})

        def drain(*responses: dict[str, Any]) -> Result:
            views = [
                {**here, "members": {"a": here, "b": each}, "unreachable": ["b"] if "error" in each else []}
                for each in responses
            ]
            fake.respond(f"GET {path}", *views)
            words = ("backend", "drain", "app", "x:1", "--wait", "1s")
            return run(*words, LB_ADMIN=fake.address)

        silent: dict[str, Any] = {"error": "it does not answer"}
        for late in (silent, {"revision": 6, "in_flight": 0}):
            result = drain(late)
            assert result.exit_code == 11
            assert "is not confirmed by b" in result.stderr
        assert drain(late, here).stderr.endswith("x:1 has no requests left\n")
        # A request that has just arrived is not yet counted on the first poll.
        result = drain(here, {"revision": 7, "in_flight": 1}, here)
        assert "x:1: 1 request left on b\nx:1 has no requests left\n" in result.stderr


def test_drain_without_a_quorum_suggests_an_alternative() -> None:
    with fake_admin() as fake:
        fake.refuses("PATCH /v1/upstreams/app/backends/x:1", 503, "no-quorum", "no leader")
        result = run("backend", "drain", "app", "x:1", LB_ADMIN=fake.address)
    assert result.exit_code == 13
    assert "lb backend override app x:1 down" in result.stderr


def test_write_reports_when_workers_have_not_applied_it_yet(admin_api: AdminHarness) -> None:
    admin_api.instance.routes_by_newest = False

    result = run("backend", "drain", "app", "127.0.0.1:9001", admin_api=admin_api)

    assert result.exit_code == 0
    assert "not yet applied by all workers" in result.stderr


def test_agent_gets_an_error_for_a_disallowed_backend() -> None:
    why = "127.0.0.1:80 is outside of this token's networks"
    own = {"address": "127.0.0.1:80", "ttl": 15.0, "expires": 1.0, "reason": why}
    with fake_admin() as fake:
        path = "PUT /v1/upstreams/app/backends/127.0.0.1:80"
        fake.respond(path, {"revision": 3, "routed": False, "backend": own})
        result = run("backend", "add", "app", "127.0.0.1:80", "--ttl", "15s", LB_ADMIN=fake.address)
    assert result.exit_code == 0
    assert why in result.stderr
