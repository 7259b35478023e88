"""`lb explain ID` reports the outcome of a request from the instance that handled it."""

import json

import pytest

from e2e.conftest import Shared, config_of
from harness.daemons.daemon import Backend, until
from harness.daemons.programs import lb

pytestmark = pytest.mark.core

HEALTH = 'health = { path = "/healthz", interval = "100ms", timeout = "1s", rise = 1, fall = 1 }'


def test_recent_request_is_explained_with_the_state_at_that_time(
    shared: Shared, backends: list[Backend]
) -> None:
    first, second = backends
    one = shared(config_of(backends, HEALTH))
    second.healthy = False

    def health() -> str:
        return str(one.admin("/v1/upstreams/app").json()["backends"][1]["health"])

    until(lambda: health() == "unhealthy", "one backend is out")
    until(lambda: {one.ask().text for _ in range(5)} == {first.name}, "and the workers know")
    assert one.ask("/chairs?page=2").status == 200

    def logged() -> str:
        lines = one.out.read_text().splitlines()
        return next((line for line in lines if '"/chairs"' in line), "")

    line = until(logged, "the log has it")
    second.healthy = True
    until(lambda: health() == "healthy", "it is back")

    id_ = json.loads(line)["id"]
    explanation = lb(one, "explain", id_, "-o", "json").json()
    output = lb(one, "explain", id_).out

    assert (explanation["path"], explanation["status"], explanation["backend"]) == (
        "/chairs",
        200,
        first.address,
    )
    assert explanation["tries"] == [
        {"backend": first.address, "duration_ms": explanation["tries"][0]["duration_ms"], "outcome": "ok"}
    ]
    why = {each["backend"]: (each["reason"], each["outcome"]) for each in explanation["candidates"]}
    assert why == {first.address: ("yes", "ok"), second.address: ("no: unhealthy", None)}
    assert "/chairs?page=2" in output
    assert "on listener web over HTTP/1.1" in output
    assert "no: unhealthy" in output


def test_failed_requests_are_remembered_without_an_access_log(shared: Shared) -> None:
    one = shared(
        '[access_log]\noutput = "off"\n[listener.web]\naddress = "127.0.0.1:{port}"\n'
        '[upstream.app]\nbackends = ["127.0.0.1:1"]\n'
    )
    assert one.ask("/lost").status == 502

    [failed] = one.admin("/v1/requests").json()["requests"]

    assert (failed["path"], failed["outcome"]) == ("/lost", "backend_refused")
    assert one.admin(f"/v1/requests/{failed['id']}").json()["candidates"][0]["outcome"]
    unknown = lb(one, "explain", "1-2")
    assert (unknown.status, unknown.out) == (14, "")
    assert "no record of request 1-2" in unknown.err


def test_top_client_is_listed_and_temporarily_blocked(shared: Shared, backends: list[Backend]) -> None:
    one = shared(config_of(backends))
    for _ in range(5):
        assert one.ask().status == 200

    [client] = one.admin("/v1/clients").json()["clients"]
    assert client["client"] == "127.0.0.1"
    assert client["requests_per_s"] > 0
    written = one.admin("/v1/clients/127.0.0.0%2F24/block?for=1h", "PUT").json()
    assert written["routed"]
    assert one.ask().status == 403
    assert one.admin("/v1/clients/127.0.0.0%2F24/block", "DELETE").json()["routed"]
    assert one.ask().status == 200
