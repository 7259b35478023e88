"""Every write of the admin API refuses a parameter or a field that it does not declare."""

import re
from collections.abc import Iterator
from typing import Any, get_args, get_type_hints

import pytest

from harness.admin_api import AdminHarness, admin_harness_in
from lb.admin.api_types import request_bodies
from lb.admin.api_types.body_check import check_body
from lb.admin.api_types.problem_details import BadRequest
from lb.admin.endpoints import certificate_backup
from lb.admin.framework.operation_decorator import PURGE, Operation
from lb.admin.server import all_operations, openapi_document
from lb.health.overrides import FORCE_VALUES
from lb.model import State

pytestmark = pytest.mark.core

WRITES = [each for each in all_operations() if each.method not in ("GET", PURGE)]
SEGMENTS = {"upstream": "app", "backend": "127.0.0.1:9001", "client": "203.0.113.7", "host": "a.example"}


@pytest.fixture(scope="module")
def shared_api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AdminHarness]:
    """One admin API for all refused requests, whose caller may use every operation."""
    with (
        admin_harness_in(tmp_path_factory.mktemp("admin"), unix=True) as opened,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr(certificate_backup, "is_on_local_socket", lambda _: True)
        yield opened


def path_of(operation: Operation) -> str:
    return re.sub(r"{(\w+)}", lambda found: SEGMENTS.get(found[1], "x"), operation.path)


def refusal_of(admin_api: AdminHarness, method: str, target: str, body: object = None) -> str:
    """Send a request that must be refused without any effect, and return the problem's detail."""
    revision = admin_api.instance.store.registry.revision
    response = admin_api.ask(method, target, body)
    assert (response.status, admin_api.instance.store.registry.revision) == (400, revision), response.plain
    return str(response.plain["detail"])


@pytest.mark.parametrize("operation", WRITES, ids=str)
def test_write_refuses_an_undeclared_parameter(shared_api: AdminHarness, operation: Operation) -> None:
    for name in {"dry-run", "dry_run", "Force", "note", "key", "if_match", "wait_up_to"} - {
        *operation.query_names()
    }:
        detail = refusal_of(shared_api, operation.method, f"{path_of(operation)}?{name}=true")
        assert detail == f"{operation} does not support ?{name}"


@pytest.mark.parametrize("operation", WRITES, ids=str)
def test_write_refuses_an_undeclared_field(shared_api: AdminHarness, operation: Operation) -> None:
    body = shared_api.get("/v1/cluster/backup").plain if operation.body == "Backup" else {}

    assert "dry_run" in refusal_of(shared_api, operation.method, path_of(operation), body | {"dry_run": True})


@pytest.mark.parametrize("operation", [each for each in WRITES if each.body not in ("", "Backup")], ids=str)
def test_handler_checks_the_body_that_it_publishes(shared_api: AdminHarness, operation: Operation) -> None:
    response = shared_api.ask(operation.method, path_of(operation), {"?": 1})

    fields = get_type_hints(getattr(request_bodies, operation.body))
    assert response.plain["hint"] == f"valid fields: {', '.join(fields)}"


def test_published_parameters_are_the_accepted_ones() -> None:
    paths: Any = openapi_document()["paths"]
    for operation in WRITES:
        parameters = paths[operation.path][operation.method.lower()]["parameters"]
        assert [each["name"] for each in parameters if each["in"] == "query"] == operation.query_names()
    assert "wait" in [each["name"] for each in paths["/v1/rollouts"]["post"]["parameters"]]


def test_repeated_parameter_is_refused(shared_api: AdminHarness) -> None:
    assert "more than once" in refusal_of(shared_api, "POST", "/v1/config/reload?dry_run=0&dry_run=1")


def test_parameter_in_the_body_gets_a_hint(shared_api: AdminHarness) -> None:
    assert "?dry_run=" in shared_api.ask("POST", "/v1/config/reload", {"dry_run": True}).plain["hint"]


@pytest.mark.parametrize(
    ("backends", "message"),
    [
        ({"a": {"wieght": 1}}, 'unknown field "backends.a.wieght"'),
        ([{"name": "a", "dry_run": True}], 'unknown field "backends[0].dry_run"'),
        ({"a": {"weight": True}}, 'the field "backends.a.weight" must be an integer'),
        ({"a": {"weight": 1.5}}, 'the field "backends.a.weight" must be an integer'),
        ({"a": {"address": None}}, 'the field "backends.a.address" must be a string'),
        ({"a": {"labels": {"b": {}}}}, 'the field "backends.a.labels.b" must be a string'),
        ({"a": {"state": "up"}}, 'the field "backends.a.state" must be one of active, draining, disabled'),
        ("a", 'the field "backends" must be an object or a list'),
    ],
)
def test_nested_field_is_checked(backends: object, message: str) -> None:
    with pytest.raises(BadRequest, match=re.escape(message)):
        check_body({"backends": backends}, request_bodies.UpstreamPatch)


def test_missing_field_is_named() -> None:
    with pytest.raises(BadRequest, match='the field "to" is required'):
        check_body({"password": "a"}, request_bodies.MigrateRequest)


def test_whole_float_and_null_are_accepted() -> None:
    body = check_body({"weight": 3.0, "state": None}, request_bodies.BackendSpec)

    assert repr(body) == "{'weight': 3, 'state': None}"


def test_declared_choices_are_those_of_the_model() -> None:
    assert get_args(get_type_hints(request_bodies.BackendSpec)["state"]) == tuple(State)
    assert get_args(get_type_hints(request_bodies.Force)["to"]) == FORCE_VALUES


@pytest.mark.parametrize("name", ["dry-run", "dryrun", "dryRun", "DRY_RUN"])
def test_misspelt_dry_run_is_corrected_instead_of_removed(shared_api: AdminHarness, name: str) -> None:
    response = shared_api.ask("POST", f"/v1/config/reload?{name}=true", None)

    assert response.plain["hint"].startswith("write ?dry_run instead;")


def test_backend_without_a_port_is_told_to_add_one(shared_api: AdminHarness) -> None:
    response = shared_api.ask("PUT", "/v1/upstreams/app/backends/10.0.0.5", {})

    assert response.status == 400
    assert "10.0.0.5:8000" in response.plain["hint"]
