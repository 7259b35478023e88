"""When the admin API accepts a deploy, and an operator's decision that names its deploy."""

import errno
import socket

import pytest

from cli.harness import run
from harness.admin_api import AdminHarness
from lb.admin.peers.deploy_reports import FindListeners, local_listeners
from lb.config.sections.schema import Config
from lb.errors import ExitCode
from lb.registry.commands import BackendFields, PutBackend
from registry.harness import apply_accepted, put
from registry.test_ownership import AGENT


@pytest.mark.parametrize(
    ("backend", "exit_code"),
    [
        (put("app.example:80"), ExitCode.REFUSED),
        (put("app.example:80", BackendFields(ttl=15.0), **AGENT), ExitCode.OK),
    ],
)
def test_only_an_operators_host_name_prevents_a_deploy(
    admin_api: AdminHarness, backend: PutBackend, exit_code: ExitCode
) -> None:
    store = admin_api.instance.memory_store
    store.registry = apply_accepted(store.registry, backend)

    assert run("deploy", "app", "10.9.0.1:80", "--no-wait", admin_api=admin_api).exit_code == exit_code


def test_an_abort_applies_only_to_the_deploy_that_it_names(admin_api: AdminHarness) -> None:
    store = admin_api.instance.memory_store
    assert run("deploy", "app", "10.9.0.1:80", "--no-wait", admin_api=admin_api).exit_code == ExitCode.OK
    running = store.registry.deploys["app"]

    refused = run("deploy", "app", "--abort", f"--id={running.id - 1}", admin_api=admin_api)
    assert (refused.exit_code, store.registry.deploys["app"]) == (ExitCode.REFUSED, running)
    assert f"is {running.id}, not {running.id - 1}" in refused.stderr

    accepted = run("deploy", "app", "--abort", f"--id={running.id}", admin_api=admin_api)
    assert (accepted.exit_code, store.registry.deploys["app"].stage) == (ExitCode.OK, "aborted")


def test_address_that_cannot_be_tested_counts_as_a_listener(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EADDRINUSE, "no port is free")

    admin_api.instance.config = Config.model_validate({"listener": {"web": {"address": ":80"}}})
    with monkeypatch.context() as patched:
        patched.setattr(socket.socket, "bind", fail)
        found = admin_api.run(
            local_listeners(admin_api.instance, FindListeners(("192.0.2.1:80", "192.0.2.1:81")))
        )

    assert found.addresses == ("192.0.2.1:80",)
