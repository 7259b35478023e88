"""
Check the admin API against `/openapi.json` with valid and invalid requests.

Every response must be documented, and none may be an internal error. Set `API_EXAMPLES=100` to send
more requests.
"""

import os
import re
from collections.abc import Iterator
from functools import cache
from typing import Any

import pytest
import schemathesis
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from schemathesis.generation import GenerationMode
from schemathesis.specs.openapi import checks

from harness.daemons.cluster import Cluster
from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon
from lb.admin.server import openapi_document

EXAMPLES = int(os.environ.get("API_EXAMPLES", "6"))  # Per operation.
API = schemathesis.openapi.from_dict(dict(openapi_document()))
# Operations that stop the instance or never finish. Other tests cover them.
LEFT_OUT = {"POST /v1/stop", "POST /v1/upgrade", "GET /v1/events"}
OPERATIONS = {
    label: API[path][method.upper()]
    for path, methods in openapi_document()["paths"].items()
    for method in methods
    if (label := f"{method.upper()} {path}") not in LEFT_OUT
}
CHECKS = [
    checks.status_code_conformance,
    checks.content_type_conformance,
    checks.response_headers_conformance,
    checks.response_schema_conformance,
]
# Existing names, or "" to use the generated name, which only produces a 404.
THERE = {
    "upstream": st.sampled_from(["app", "app", ""]),
    "backend": st.sampled_from(["leased", "127.0.0.1:1", ""]),
    "name": st.sampled_from(["door", "shop", ""]),
}
SITE = """
[listener.web]
address = "127.0.0.1:{port}"
[route.shop]
upstream = { app = "90%", other = "10%" }
[upstream.app]
backends = ["127.0.0.1:1"]
[upstream.other]
backends = ["127.0.0.1:3"]
"""


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    made = Daemon(tmp_path_factory.mktemp("api"), SITE, workers=1)
    try:
        furnish(made.start())
        yield made
    finally:
        made.end()


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    """A follower in a three-member cluster."""
    cluster = Cluster(tmp_path_factory.mktemp("api"), SITE)
    try:
        made = cluster.start().followers()[0]
        furnish(made)
        yield made
    finally:
        cluster.end()


def furnish(instance: Daemon) -> None:
    """Create a resource of every kind."""
    backend = {"address": "127.0.0.1:2", "ttl": "1h"}
    for path, body in (
        ("upstreams/app/backends/leased", backend),
        ("locks/door", {"owner": "me", "ttl": "1h"}),
    ):
        assert instance.admin(f"/v1/{path}", "PUT", body=body).status == 201


@cache  # Generating the requests costs more than sending them.
def requests_for(label: str) -> list[schemathesis.Case[Any]]:
    """Return a deterministic series of requests for one operation."""
    generated = []
    operation = OPERATIONS[label]
    requests = st.one_of([operation.as_strategy(generation_mode=mode) for mode in GenerationMode])

    @settings(
        max_examples=EXAMPLES,
        derandomize=True,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    @given(request=requests, there=st.fixed_dictionaries(THERE))
    def each(request: schemathesis.Case[Any], there: dict[str, str]) -> None:
        request.path_parameters.update(
            {name: text for name, text in there.items() if text and name in request.path_parameters}
        )
        generated.append(request)

    each()
    return generated


def hold_to(instance: Daemon, label: str) -> None:
    """Send the requests for one operation, and check each response."""
    for request in requests_for(label):
        response = request.call(base_url=f"http://127.0.0.1:{instance.admin_port}", timeout=WAIT_TIMEOUT_S)
        assert response.status_code != 500, f"{request.as_curl_command()}\n{response.text}"
        request.validate_response(response, checks=CHECKS)


def test_every_path_parameter_is_documented() -> None:
    """Generated clients have no argument for an undocumented parameter."""
    for path, methods in openapi_document()["paths"].items():
        named = set(re.findall(r"{(\w+)}", path))
        for operation in methods.values():
            described = {each["name"] for each in operation["parameters"] if each["in"] == "path"}
            assert described == named


@pytest.mark.heavy
@pytest.mark.parametrize("label", OPERATIONS)
def test_every_response_matches_the_document(alone: Daemon, label: str) -> None:
    hold_to(alone, label)


@pytest.mark.parametrize("label", OPERATIONS)
def test_every_response_matches_the_document_in_a_cluster(member: Daemon, label: str) -> None:
    hold_to(member, label)
