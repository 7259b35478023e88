"""Tests for the client_version plugin. Run them with `lb plugin test`."""

from pathlib import Path

from lb.testing import FakeContext, call

PLUGIN = Path(__file__).with_name("client_version.py")
CONFIG = {"minimum": "2.4"}


def test_current_versions_are_forwarded() -> None:
    for version in ("2.4", "2.10", "3.0"):
        assert call(PLUGIN, f"GET /\nX-App-Version: {version}", config=CONFIG).sent is not None


def test_request_without_a_version_is_forwarded() -> None:
    assert call(PLUGIN, "GET /", config=CONFIG).sent is not None


def test_old_and_invalid_versions_are_rejected_and_counted() -> None:
    context = FakeContext()

    for version in ("2.3", "latest"):
        outcome = call(PLUGIN, f"GET /\nX-App-Version: {version}", config=CONFIG, context=context)
        assert outcome.received.status == 400

    assert context.counts["rejected"] == 2
