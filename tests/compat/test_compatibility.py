"""Recorded interfaces must not change or disappear. New ones may change until they are recorded."""

from pathlib import Path

import pytest

from compat.current import describe_broken, extend, promises, recorded
from compat.source_values import SOURCES, source_values
from lb.errors import EXIT_CODE_MEANINGS, ExitCode

pytestmark = pytest.mark.pure_only("compiled functions have no annotations")


@pytest.fixture(scope="module")
def now() -> dict[str, str]:
    return promises()


def test_recorded_interfaces_are_unchanged(now: dict[str, str]) -> None:
    message = describe_broken(recorded(), now)

    assert not message, message


def test_every_kind_of_interface_is_recorded(now: dict[str, str]) -> None:
    assert {name.split()[0] for name in recorded()} == {name.split()[0] for name in now}


@pytest.mark.parametrize(
    "name",
    [
        "alarm configs-differ",
        "webhook events.severity",
        "setting rate_limit rate",
        "label lb.port",
        "environment LB_LOCK_TOKEN",
        "value of api Backend.health: unhealthy",
        "value of api Backend.state: draining",
        "value of access log tries.outcome: backend_refused",
        "value of webhook events.severity: critical",
        "value of webhook events.state: ended",
        "value of setting forward_auth method: same",
        "value of command backend add --state: draining",
    ],
)
def test_a_rename_is_reported(now: dict[str, str], name: str) -> None:
    renamed = {f"{each}2" if each == name else each: shape for each, shape in now.items()}

    assert f"{name} has gone" in describe_broken(recorded(), renamed)


def test_every_literal_value_is_recorded() -> None:
    """A value can occur in several places, so a rename in only one of them looks like a new value."""
    found = {f"value of {field}: {each}" for field in SOURCES for each in source_values(field)}

    assert not found - recorded().keys(), "if these are new, run `make -f tools/Makefile compat-list`"


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("access log closed_by", "proxy"),
        ("metric lb_backend_connections state", "idle"),
        ("metric lb_backend_errors_total kind", "empty"),
        ("metric lb_connections_refused_total reason", "hello_timeout"),
        ("metric lb_health_checks_total result", "failed"),
        ("metric lb_tls_handshakes_total result", "resumed"),
    ],
)
def test_a_rename_in_the_code_is_found(field: str, value: str) -> None:
    renamed = source_values(field, lambda path: path.read_text().replace(f'"{value}"', '"renamed"'))

    assert renamed ^ source_values(field) == {value, "renamed"}


def test_regenerating_only_adds(tmp_path: Path) -> None:
    file = tmp_path / "recorded.txt"
    file.write_text("a = 1\n")
    extend(file, {"a": "1", "b": "2"})

    with pytest.raises(SystemExit, match="a has gone\nb has changed from '2' to '3'"):
        extend(file, {"b": "3"})

    assert recorded(file) == {"a": "1", "b": "2"}


def test_every_exit_code_has_a_meaning() -> None:
    assert list(EXIT_CODE_MEANINGS) == list(ExitCode)
