"""An old key gets an error with its new spelling, wherever it is written, and is never accepted."""

from __future__ import annotations

import tomllib
from pathlib import Path

import orjson
import pytest

from lb.config.display.key_docs import describe_key
from lb.config.load import load
from lb.config.source.rollout import StoredRollout
from lb.config.validation.renamed_keys import RENAMED_KEYS, RENAMED_SETTINGS, RenamedKeys
from lb.control.active_config import ActiveConfig
from lb.control.parser_process import ConfigInvalid, ParseRequest, parse
from lb.errors import OperatorError
from lb.ipc.worker_config import build_upstream
from lb.model import SNI_FROM_HOST, AccessLog
from lb.telemetry.access_log_format import make_log_formatter, rename_log_template

SERVING = (
    '[listener.web]\naddress = "127.0.0.1:8080"\nupstream = "app"\n[upstream.app]\nbackends = "127.0.0.1:1"\n'
)
TABLES = {"cluster": ["cluster"], "listener": ["listener.a"]}
TABLES["upstream"] = ["upstream.a", "upstream_defaults", "site.a", "site.a.route.b"]
PLUGIN_LISTS = ["plugins.use", *(f"{each}.plugins" for each in ("listener.a", "route.a", "site.a.route.b"))]


def write(directory: Path, text: str, name: str = "lb.toml") -> str:
    path = directory / name
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    return str(path)


def edits(path: str) -> list[str]:
    with pytest.raises(RenamedKeys) as raised:
        load(path, {"SNI": "host"}, check_stored_rollout=True)
    return [f"{Path(each.file).name}:{each.line} {each.hint.split(';')[0]}" for each in raised.value.problems]


def test_every_renamed_key_is_reported_in_every_table(tmp_path: Path) -> None:
    keys = [
        (f"{table}.{old}", new)
        for kind, tables in TABLES.items()
        for table in tables
        for old, new in RENAMED_KEYS[kind].items()
    ]
    found = edits(write(tmp_path, "".join(f"{old} = 0\n" for old, _ in keys)))
    assert [each.split(" = ")[0] for each in found] == [
        f"lb.toml:{line} write {new}" for line, (_, new) in enumerate(keys, 1)
    ]


@pytest.mark.parametrize("place", PLUGIN_LISTS)
@pytest.mark.parametrize("form", ["{}", '["headers", {}]'])
def test_every_renamed_setting_is_reported_in_every_list(tmp_path: Path, place: str, form: str) -> None:
    for plugin, renamed in RENAMED_SETTINGS.items():
        entry = f'{{ use = "{plugin}", on_error = "open", {", ".join(f"{old} = 1" for old in renamed)} }}'
        found = edits(write(tmp_path, f"\n{place} = {form.format(entry)}"))
        assert found == [f"lb.toml:2 write {new}" for new in renamed.values()]


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("[node]", "[instance]"),
        ("cluster.voter = false", 'role = "learner"'),
        ('cluster.voter = "true"', 'role = "voter"'),
        ('upstream.a.tls.server_name = "host"', '"{host}"'),
        ('site.a.backend_tls.server_name = "${SNI}"', '"{host}"'),
        ('access_log.format = "{node} {status}"', "{instance}"),
        ('access_log.fields = "node"', '"instance"'),
    ],
)
def test_hint_gives_the_new_value(tmp_path: Path, text: str, hint: str) -> None:
    assert edits(write(tmp_path, text)) == [f"lb.toml:1 write {hint}"]


@pytest.mark.parametrize(("key", "new"), [("node.name", "instance"), ("upstream.drain.force", "timeout")])
def test_config_doc_gives_the_new_name(key: str, new: str) -> None:
    with pytest.raises(OperatorError) as raised:
        describe_key(key)
    assert f'was renamed to "{new}"' in raised.value.hint


def test_keys_that_kept_their_meaning_are_accepted(tmp_path: Path) -> None:
    text = 'plugins.use = { use = "ip_filter", allow = "::1" }\naccess_log.format = "{{node}} {status}"\n'
    text += f'{SERVING}proxy_protocol = false\n[upstream.tls]\nbackends = "https://127.0.0.1:1"\n'
    config = load(write(tmp_path, text + 'tls.server_name = "{host}"'), {}).config
    assert config.upstream["app"].proxy_protocol == "off"
    assert build_upstream(config.upstream["tls"], "tls", "", "").tls.server_name == SNI_FROM_HOST


def test_one_run_lists_the_edits_of_all_files_and_the_stored_rollout(tmp_path: Path) -> None:
    many = "".join(f'upstream.u{number}.hash_key = "path"\n' for number in range(150))
    write(tmp_path, many, "more.toml")
    rollout = StoredRollout(7, "new.toml", f'{SERVING}drain.force = "9m"\n')
    write(tmp_path, rollout.to_bytes().decode(), "state/rollout.toml")

    assert edits(write(tmp_path, 'include = "more.toml"\n[node]\ndata_dir = "state"\n')) == [
        "lb.toml:2 write [instance]",
        *(f"more.toml:{line} write hash_by" for line in range(1, 151)),
        "rollout.toml:7 write drain.timeout",
    ]


def test_a_start_does_not_replace_a_rollout_that_has_old_keys_with_the_file(tmp_path: Path) -> None:
    path = write(tmp_path, f'instance.data_dir = "state"\n{SERVING}')
    old = StoredRollout(7, "new.toml", f'{SERVING}drain.force = "9m"\n')
    write(tmp_path, old.to_bytes().decode(), "state/rollout.toml")

    result = parse(ParseRequest(path=path, at_start=True))

    assert isinstance(result, ConfigInvalid)
    assert "drain.timeout" in result.problems[0].message
    # A rollout that has the new name can replace it.
    new = StoredRollout(0, "new.toml", old.text.replace("force", "timeout"))
    assert load(path, {}, rolled_out=lambda _: new).config.upstream["app"].drain.timeout == 540


def test_the_previous_versions_running_config_is_taken_over(tmp_path: Path) -> None:
    part = orjson.loads(ActiveConfig(load(write(tmp_path, SERVING), {}), 1, "lb.toml", 0.0).part)
    assert "node" in part["loaded"]["config"]  # A downgrade needs this name.
    part["loaded"]["config"] |= tomllib.loads("""
        cluster = { listen = "127.0.0.1:2", join = "127.0.0.1:3", voter = false }
        access_log.fields = ["node", "status"]
        upstream.app = { keepalive.idle = "9s", tls.server_name = "host" }
    """)

    config = ActiveConfig.from_snapshot_part(orjson.dumps(part)).loaded.config

    assert config.cluster is not None
    assert (config.cluster.address, config.cluster.role) == ("127.0.0.1:2", "learner")
    assert config.access_log.fields == ["instance", "status"]
    app = config.upstream["app"]
    assert (app.keepalive.idle_timeout, app.tls.server_name) == (9, "{host}")


def test_a_worker_starts_with_the_previous_versions_log_settings() -> None:
    assert rename_log_template("{node} {{node}} {{{node}}}") == "{instance} {{node}} {{{instance}}}"
    for settings in (AccessLog(format="{node}"), AccessLog(fields=("node",))):
        assert make_log_formatter(settings, "a", 0) is not None
