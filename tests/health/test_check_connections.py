"""A health check as a connection of its own: transport, request, send and expect, and its secrets."""

import asyncio
import random
import socket
import ssl
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trustme

from harness.registries import new_registry
from harness.waiting import TIMEOUT_S
from health.test_probe import Backend, reply
from health.test_prober import sources
from lb.config.display.diff import diff
from lb.config.files.secret_files import secret_file_paths
from lb.config.load import ConfigErrors, LoadedConfig, load
from lb.config.sections.schema import Config
from lb.config.source.rollout import StoredRollout
from lb.config.validation.privileged_settings import find_settings_requiring_token
from lb.control.parsing.parser_process import config_to_dict
from lb.health.probe import ProbeResult, ProbeTarget, run_probe
from lb.health.probe_targets import ProbeTargetCollector
from lb.health.prober import CheckStatus, Prober

SECRET = "correct-horse-battery-staple"
UPSTREAM = '[listener.web]\naddress = ":8080"\n[upstream.db]\nbackends = ["10.0.0.5:80"]\n'


def target_of(address: str, context: ssl.SSLContext | None = None, **upstream: Any) -> ProbeTarget:
    config = Config.model_validate({"upstream": {"db": {"backends": [address], **upstream}}})
    collector = ProbeTargetCollector(lambda *_: context or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    (target,) = collector.collect(sources(config, new_registry("r", 1, {}), {}))
    return target


def load_text(directory: Path, text: str) -> LoadedConfig:
    (directory / "lb.toml").write_text(text)
    return load(str(directory / "lb.toml"), {})


async def first_status(target: ProbeTarget) -> CheckStatus:
    changed = asyncio.Event()
    prober = Prober(run_probe, changed.set, lambda: 0.0, random.Random(1))
    prober.update([target])
    changed.clear()
    await asyncio.wait_for(changed.wait(), TIMEOUT_S)
    status = prober.check_status("db", target.endpoint)
    await prober.close()
    assert status is not None
    return status


@pytest.mark.parametrize(
    ("scheme", "setting", "expected"),
    [("", None, False), ("", True, True), ("https://", None, True), ("https://", False, False)],
)
def test_tls_follows_the_backend_unless_it_is_set(scheme: str, setting: bool | None, expected: bool) -> None:
    target = target_of(f"{scheme}10.0.0.5:80", health={"path": "/", "tls": setting})
    assert (target.tls is not None) is expected


@pytest.mark.parametrize(
    ("version", "check", "start"),
    [
        ("v1", {}, b"PROXY"),
        ("v1", {"port": 81}, b""),
        ("v2", {"port": 81, "proxy_protocol": True}, b"\r\n\r\n\0"),
        ("v2", {"proxy_protocol": False}, b""),
        ("off", {"proxy_protocol": True}, b"PROXY"),
    ],
)
def test_proxy_header_goes_only_where_it_is_expected(version: str, check: Any, start: bytes) -> None:
    target = target_of("10.0.0.5:80", proxy_protocol=version, health={"path": "/", **check})
    assert target.proxy_header[:5] == start


@pytest.mark.parametrize("check", [{"path": "/"}, {"type": "tcp"}])
async def test_plain_backend_is_checked_over_tls(check: dict[str, Any]) -> None:
    ca, server = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert("127.0.0.1").configure_cert(server)
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    ca.configure_trust(trusting)
    async with Backend(reply(200)).listening(tls=server) as backend:
        assert (await run_probe(target_of(backend.address, trusting, health={**check, "tls": True}))).ok
        refused = await run_probe(target_of(backend.address, health={**check, "tls": True}))
    assert "certificate verification failed" in refused.reason


async def test_method_and_headers_are_sent() -> None:
    check = {"path": "/", "method": "POST", "headers": {"Authorization": SECRET, "User-Agent": "mine"}}
    async with Backend(reply(200)).listening() as backend:
        assert (await run_probe(target_of(backend.address, health=check))).ok
    lines = backend.header_blocks[0].decode().lower().split("\r\n")
    assert {"post / http/1.1", f"authorization: {SECRET}", "content-length: 0"} <= set(lines)
    assert [line for line in lines if line.startswith("user-agent")] == ["user-agent: mine"]


@pytest.mark.parametrize(
    ("response", "denied"),
    [(reply(503), True), (reply(200, b"no"), True), (reply(401), False), (b"?", False)],
)
async def test_denial_is_told_from_other_failures(response: bytes, denied: bool) -> None:
    async with Backend(response).listening() as backend:
        target = target_of(backend.address, health={"path": "/", "body": "yes"})
        status = await first_status(target)
    assert (status.failed, status.denied) == (1, denied)
    assert await run_probe(target) == ProbeResult(False, "connection refused")


@pytest.mark.parametrize(
    ("answer", "ok"), [(b"x" * 20_000 + b"imok", True), (b"busy", False)], ids=["ok", "no"]
)
async def test_tcp_check_sends_and_expects(answer: bytes, ok: bool) -> None:
    check = {"type": "tcp", "send": "ruok\r\n\r\n", "body": "imok"}
    async with Backend(answer).listening() as backend:
        result = await run_probe(target_of(backend.address, health=check))
    assert (result.ok, result.denied) == (ok, not ok)
    assert backend.header_blocks == [b"ruok\r\n\r\n"]


def with_plugin_check(target: ProbeTarget, returned: str) -> ProbeTarget:
    """Return the target with a plugin's check that returns the expression `returned`."""
    source = "from lb.plugin import health_check\n@health_check('own')\n"
    source += f"async def own(address, seconds):\n    return {returned}\n"
    code = {"stem": "own", "file": "own.py", "source": source, "digest": returned}
    return replace(target, code=code, check=target.check.model_copy(update={"type": "own"}))


@pytest.mark.parametrize(
    ("returned", "ok", "reason"),
    [
        ("None", True, "own passed"),
        ("True", True, "own passed"),
        ("False", False, "returned False"),
        ("0", False, "return None or True to pass"),
        ("False, 'down'", False, "of type tuple"),
    ],
)
async def test_plugin_check_passes_only_with_none_or_true(returned: str, ok: bool, reason: str) -> None:
    result = await run_probe(with_plugin_check(target_of("10.0.0.5:80", health={"path": "/"}), returned))
    assert (result.ok, reason in result.reason) == (ok, True), result


@pytest.mark.parametrize("primary", ["elect", "follow", None])
async def test_refusal_on_the_own_port_overrules_the_check_of_a_primary(primary: str | None) -> None:
    async with Backend(reply(200)).listening() as checked:
        with socket.socket() as own:
            own.bind(("127.0.0.1", 0))
            address, port = f"127.0.0.1:{own.getsockname()[1]}", int(checked.address.rpartition(":")[2])
            other_port = target_of(address, primary=primary, health={"path": "/", "port": port})
            plugin = with_plugin_check(target_of(address, primary=primary, health={"path": "/"}), "None")
            for target in (other_port, plugin):
                result = await run_probe(target)
                assert (result.ok, result.denied) == (primary is None, False)
            own.listen()
            assert (await run_probe(other_port)).ok
            assert (await run_probe(plugin)).ok


async def test_clients_that_fill_the_backlog_do_not_fail_a_primary() -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=0) as own, ExitStack() as clients:
        for _ in range(4):
            client = clients.enter_context(socket.socket())
            client.setblocking(False)
            client.connect_ex(own.getsockname())
        health = {"path": "/", "timeout": "200ms"}
        target = target_of(f"127.0.0.1:{own.getsockname()[1]}", primary="elect", health=health)
        assert (await run_probe(with_plugin_check(target, "None"))).ok


async def test_wrong_greeting_on_an_open_connection_is_a_denial() -> None:
    writers = []

    def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        writer.write(b"421 busy\r\n")

    async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        status = await first_status(
            target_of(address, health={"type": "tcp", "body": "220", "timeout": "500ms"})
        )
        writers[0].close()
    assert status.denied
    assert status.last_check is not None
    assert status.last_check["reason"] == "the reply does not contain '220'"


@pytest.mark.parametrize(
    "table",
    [UPSTREAM, UPSTREAM + "[upstream_defaults]\n", '[site.a]\nhost = "a.test"\nbackends = ["10.0.0.5:80"]\n'],
)
@pytest.mark.parametrize(
    ("check", "content"),
    [
        ('type = "redis", password_file = "a.secret"', SECRET),
        ('path = "/", headers_file = "a.secret", headers = { A = "b" }', f"\nX-Key: {SECRET}\r\n"),
        (f'type = "redis", password = "{SECRET}"', ""),
        (f'path = "/", headers = {{ X-Key = "{SECRET}" }}', ""),
    ],
)
def test_secret_reaches_the_check_and_no_output(tmp_path: Path, table: str, check: str, content: str) -> None:
    text = f"{table}health = {{ {check} }}\n"
    (tmp_path / "a.secret").write_text(content)
    loaded = load_text(tmp_path, text)
    config = Config.model_validate(config_to_dict(loaded.config))  # As the controller receives it.
    (health,) = (each.health for each in config.upstream.values())
    assert health is not None
    assert (health.password or health.headers["x-key"]) == SECRET
    assert secret_file_paths(config) == ((str(tmp_path / "a.secret"),) if content else ())

    (tmp_path / "a.secret").write_text(content.replace(SECRET, SECRET + "2"))
    rotated = load_text(tmp_path, text.replace(SECRET, SECRET + "2"))
    changes = diff(config, rotated.config)
    assert changes.changed
    assert rotated.digest != loaded.digest
    with pytest.raises(ConfigErrors) as caught:
        load_text(tmp_path, text.replace("health = {", "health = { rise = 0,"))
    target = ProbeTarget("db", "10.0.0.5:80", "db", health)
    shown = (config.model_dump_json(), changes, target, target.fingerprint, caught.value, vars(caught.value))
    assert SECRET not in f"{shown} {caught.value}"


@pytest.mark.parametrize(
    ("check", "content", "message"),
    [
        ('path = "/", headers_file = "a.secret"', SECRET, "line 1 is not a header"),
        ('path = "/", headers_file = "a.secret"', f"{SECRET} x: y", "line 1 is not a header"),
        ('path = "/", headers_file = "a.secret"', "Content-Length: 5", "cannot set the header"),
        ('path = "/", headers = { Host = "a" }', "", "has its own setting"),
        ('path = "/", headers = { A = "b\\r\\nC: d" }', "", "control characters"),
        ('path = "/", method = "HEAD", body = "ok"', "", "has no body"),
        ('path = "/", send = "x"', "", "no effect"),
        ('type = "tcp", password = "x"', "", "no effect"),
        ('type = "redis", username = "u"', "", "requires a password"),
        ('type = "redis", password = "x", password_file = "a.secret"', "y", "not both"),
    ],
)
def test_bad_check_is_rejected(tmp_path: Path, check: str, content: str, message: str) -> None:
    (tmp_path / "a.secret").write_text(content)
    with pytest.raises(ConfigErrors, match=message) as caught:
        load_text(tmp_path, f"{UPSTREAM}health = {{ {check} }}\n")
    assert SECRET not in str(caught.value)


def test_tls_table_may_serve_only_the_check(tmp_path: Path) -> None:
    text = UPSTREAM + 'tls = { server_name = "db.test" }\nhealth = { path = "/", tls = true }\n'
    assert load_text(tmp_path, text).config.upstream["db"].tls.server_name == "db.test"


@pytest.mark.parametrize("check", ['type = "redis", password_file', 'path = "/", headers_file'])
def test_rollout_cannot_send_a_local_secret_to_a_backend(tmp_path: Path, check: str) -> None:
    (tmp_path / "ops.token").write_text(f"a:{SECRET}")
    (tmp_path / "link").symlink_to("ops.token")
    local = '[admin]\ntokens = [{ name = "ops", token_file = "ops.token", role = "admin" }]\n'
    load_text(tmp_path, UPSTREAM + local)
    rollout = StoredRollout(1, "new.toml", f'{UPSTREAM}health = {{ {check} = "link" }}\n')
    with pytest.raises(ConfigErrors, match="use a different file"):
        load(str(tmp_path / "lb.toml"), {}, rolled_out=lambda _: rollout)


@pytest.mark.parametrize(
    ("check", "needed"),
    [
        ({"send": "FLUSHALL"}, True),
        ({"method": "POST"}, True),
        ({"headers_file": "a"}, True),
        ({"method": "HEAD"}, False),
    ],
)
def test_check_that_can_change_a_server_needs_a_token(check: dict[str, str], needed: bool) -> None:
    for tree in ({"upstream": {"db": {"health": check}}}, {"upstream_defaults": {"health": check}}):
        assert bool(list(find_settings_requiring_token(tree))) is needed
