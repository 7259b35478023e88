"""request_id: generating request IDs and accepting them from clients."""

import re
from pathlib import Path
from typing import Any

import pytest

from lb.errors import OperatorError
from lb.testing import call, make

PLUGIN = Path(__file__).parents[2] / "plugins" / "request_id.py"
UUID = r"[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}"


def test_default_id_is_kept_and_reported() -> None:
    outcome = call(PLUGIN, "GET /\nX-Request-ID: mine-mine-mine")
    assert outcome.sent is not None
    assert outcome.sent.id == "test-1"
    assert outcome.received.headers.get("x-request-id") == "test-1"


@pytest.mark.parametrize(("form", "pattern"), [("uuid", UUID), ("hex", "[0-9a-f]{32}")])
def test_id_formats(form: str, pattern: str) -> None:
    sent = call(PLUGIN, config={"format": form, "echo": "x-trace"}).sent
    assert sent is not None
    assert re.fullmatch(pattern, sent.id)


@pytest.mark.parametrize(
    ("claimed", "taken"), [("abc-12345", True), ("short", False), ('has"quote12', False), ("x" * 129, False)]
)
def test_client_id_is_accepted_if_well_formed(claimed: str, taken: bool) -> None:
    sent = call(PLUGIN, f"GET /\nX-Request-ID: {claimed}", config={"accept": True}).sent
    assert sent is not None
    assert (sent.id == claimed) is taken


@pytest.mark.parametrize(
    ("client", "taken"),
    [("10.1.2.3", True), ("::ffff:10.1.2.3", True), ("192.0.2.1", False), ("unix:", False)],
)
def test_id_is_accepted_only_from_trusted_clients(client: str, taken: bool) -> None:
    config = {"accept": True, "accept_from": "10.0.0.0/8"}
    sent = call(PLUGIN, "GET /\nX-Request-ID: theirs-123", config=config, client=client).sent
    assert sent is not None
    assert (sent.id == "theirs-123") is taken


@pytest.mark.parametrize("networks", [[], ["10.0.0.0/8"]])
def test_unknown_client_matches_no_listed_network(networks: list[str]) -> None:
    config = {"accept": True, "accept_from": networks}
    request = "GET /\nX-Request-ID: theirs-123"
    sent = call(PLUGIN, request, config=config, client="10.1.2.3", client_is_verified=False).sent
    assert sent is not None
    assert (sent.id == "theirs-123") is (not networks)


def test_id_is_accepted_from_unix_sockets_if_listed() -> None:
    config = {"accept": True, "accept_from": "unix"}
    sent = call(PLUGIN, "GET /\nX-Request-ID: theirs-123", config=config, client="unix:").sent
    assert sent is not None
    assert sent.id == "theirs-123"


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"echo": "content-length"}, "cannot be used for the request ID"),
        ({"accept_from": "10.0.0.0/8"}, "accept = true"),
        ({"format": "uuid7"}, "uuid"),
    ],
)
def test_invalid_config_is_refused(config: dict[str, Any], message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        make(PLUGIN, config)
