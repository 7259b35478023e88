"""Fixtures shared by the admin API tests."""

import contextlib
import http.client
import json
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.admin_api import WAIT_TIMEOUT_S, AdminHarness, admin_harness_in
from lb.admin.explain import plugin_dry_run
from lb.config.sections.admin import ROLES, Token
from lb.config.sections.schema import Config
from lb.registry.serialize import to_full_dict


@pytest.fixture(autouse=True)
def _patient_dry_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """A dry run starts an interpreter, which can exceed its usual limit while other tests use the cores."""
    monkeypatch.setattr(plugin_dry_run, "TIMEOUT_S", WAIT_TIMEOUT_S)


@pytest.fixture
def admin_api(tmp_path: Path) -> Iterator[AdminHarness]:
    """An admin API whose registry is at revision 2 after loading the config file."""
    with admin_harness_in(tmp_path) as opened:
        yield opened


@pytest.fixture
def trusted(tmp_path: Path) -> Iterator[AdminHarness]:
    """The same on a Unix socket, whose callers may read secrets."""
    with admin_harness_in(tmp_path, unix=True) as opened:
        yield opened


# --- An admin API that requires tokens --------------------------------------------------------

TOKENS = {role: f"{role}-0123456789abcdef" for role in ROLES}


def tokens() -> list[Token]:
    return [
        Token(
            name=role,
            token=text,
            role=role,
            upstreams=["app"] if role in ("register", "deploy") else [],
            sites=["x"] if role == "register" else [],
        )
        for role, text in TOKENS.items()
    ]


def with_admin(config: Config, **keys: Any) -> Config:
    return config.model_copy(update={"admin": config.admin.model_copy(update=keys)})


def bearer(role: str) -> dict[str, Any]:
    return {"Authorization": f"Bearer {TOKENS[role]}"}


@contextlib.contextmanager
def admin_with_tokens(workdir: Path) -> Iterator[AdminHarness]:
    """Start an admin API with one token for each role."""
    with AdminHarness(workdir) as opened:
        opened.instance.config = with_admin(opened.instance.config, tokens=tokens())
        yield opened


def author_of(admin_api: AdminHarness, key: str = "127.0.0.1:9001") -> dict[str, Any]:
    return dict(to_full_dict(admin_api.instance.store.registry.upstreams["app"].backends[key].changed.by))


def send_headers(
    admin_api: AdminHarness, method: str, path: str, body: Any, headers: dict[str, str]
) -> tuple[int, str]:
    """Return a response's status and error code, without reading an endless stream."""
    connection = http.client.HTTPConnection("127.0.0.1", admin_api.port, timeout=WAIT_TIMEOUT_S)
    data = None if body is None else json.dumps(body).encode()
    named = {**headers, **({} if data is None else {"Content-Type": "application/json"})}
    with contextlib.closing(connection):
        connection.request(method, path, body=data, headers=named)
        with contextlib.closing(connection.getresponse()) as response:
            if response.status < 400:
                return response.status, ""
            return response.status, str(json.loads(response.read())["code"])


def read_all(sock: socket.socket) -> bytes:
    pieces = []
    with contextlib.suppress(ConnectionError):
        while piece := sock.recv(65536):
            pieces.append(piece)
    return b"".join(pieces)


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now
