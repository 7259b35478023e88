"""The warning about a bearer token that would be sent to Kubernetes without TLS."""

import os

import pytest

from config.harness import SMALLEST, ConfigDir
from lb.config.sections.kubernetes import ACCOUNT_DIR


def warns(workdir: ConfigDir, server: str, more: str = 'token_file = "cluster.token"') -> bool:
    loaded = workdir.load(f'{SMALLEST}\n[kubernetes]\nserver = "{server}"\n{more}\n')
    return any("sent unencrypted" in each for each in loaded.warnings)


@pytest.mark.parametrize("host", ["10.0.0.1:8080", "api.example", "[2001:db8::1]", "localhost.example"])
def test_a_token_for_a_remote_http_server_is_warned_about(workdir: ConfigDir, host: str) -> None:
    assert warns(workdir, f"http://{host}")
    assert not warns(workdir, f"https://{host}")


@pytest.mark.parametrize("host", ["127.0.0.1:8001", "LocalHost:8001", "[::1]", "[::ffff:127.0.0.1]"])
def test_kubectl_proxy_on_loopback_is_not_warned_about(workdir: ConfigDir, host: str) -> None:
    assert not warns(workdir, f"http://{host}")


@pytest.mark.parametrize("in_a_pod", [True, False])
def test_the_default_token_counts_only_if_it_exists(
    workdir: ConfigDir, monkeypatch: pytest.MonkeyPatch, in_a_pod: bool
) -> None:
    exists = os.path.exists
    monkeypatch.setattr(
        os.path, "exists", lambda path: in_a_pod if path == f"{ACCOUNT_DIR}/token" else exists(path)
    )
    assert warns(workdir, "http://10.0.0.1:8080", "") == in_a_pod
