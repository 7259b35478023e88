"""Every old public name is rejected with an error that names its replacement."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from admin_harness import AdminHarness
from click.testing import CliRunner, Result

from lb import renames
from lb.admin.middleware import error_to_api_problem
from lb.admin.problem_details import PROBLEM_KINDS
from lb.admin.server import openapi_document
from lb.cli.root import lb
from lb.cluster.registry_store import RefusedError
from lb.config.key_docs import list_keys
from lb.config.load import ConfigErrors, load
from lb.config.rollout import ROLLOUT_FILE, StoredRollout, read_stored_rollout
from lb.control.parser_process import parse_to_dict
from lb.registry import RefusalCode
from lb.telemetry.access_log_format import TEMPLATE_FIELDS

LISTENER = '[listener.web]\naddress = ":8080"\n'
CHANGELOG = Path(__file__).parents[1] / "CHANGELOG.md"


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AdminHarness]:
    with AdminHarness(tmp_path_factory.mktemp("api")) as admin_api:
        yield admin_api


def errors_in(directory: Path, text: str) -> list[str]:
    path = directory / "lb.toml"
    path.write_text(text)
    with pytest.raises(ConfigErrors) as raised:
        load(str(path), {}, rolled_out=read_stored_rollout)
    return [problem.message for problem in raised.value.problems]


def run(*words: str) -> Result:
    return CliRunner().invoke(lb, words, prog_name="lb")


def plugin_config(plugin: str, setting: str) -> str:
    return f'{LISTENER}plugins = [{{ use = "{plugin}", {setting} }}]\n'


def store_rollout(directory: Path, text: str) -> Path:
    path = directory / "lb-data" / ROLLOUT_FILE
    path.parent.mkdir()
    path.write_bytes(StoredRollout(7, "shared.toml", text).to_bytes())
    return path


@pytest.mark.parametrize(("path", "new"), renames.CONFIG_KEYS.items())
def test_old_config_key(tmp_path: Path, path: str, new: str) -> None:
    table, _, old = path.rpartition(".")
    spellings = {path.replace("*", "x"), path.replace("upstream.*", "upstream_defaults")}

    for spelling in (each for each in spellings if "*" not in each):
        assert renames.rename_message(old, new) in errors_in(tmp_path, f'{spelling} = "1"\n')
    assert f"{table.replace('.*', '')}.{new}".removeprefix(".") in list_keys()


def test_old_host_header_value(tmp_path: Path) -> None:
    for old, new in renames.HOST_HEADER_VALUES.items():
        text = f'{LISTENER}[upstream.app]\nhost_header = "{old}"\n'
        assert errors_in(tmp_path, text) == [renames.rename_message(old, new)]


@pytest.mark.parametrize(("path", "new"), renames.PLUGIN_SETTINGS.items())
def test_old_plugin_setting(tmp_path: Path, path: str, new: str) -> None:
    plugin, old = path.split(".")

    assert renames.rename_message(old, new) in errors_in(tmp_path, plugin_config(plugin, f'{old} = "5%"'))


def test_invalid_fault_delay_is_not_mistaken_for_the_old_setting(tmp_path: Path) -> None:
    [message] = errors_in(tmp_path, plugin_config("fault", 'delay_share = "5%", delay = "soon"'))

    assert not renames.is_rename_message(message)


def test_old_rate_limit_scope(tmp_path: Path) -> None:
    path = tmp_path / "lb.toml"
    path.write_text(plugin_config("rate_limit", 'rate = "1/s", scope = "group"'))

    assert "one of instance, cluster" in run("check", "-c", str(path)).stderr


@pytest.mark.parametrize(("old", "new"), renames.ACCESS_LOG_FIELDS.items())
def test_old_access_log_field(tmp_path: Path, old: str, new: str) -> None:
    text = f'{LISTENER}[access_log]\nformat = "{{{old}}}"\n'

    assert errors_in(tmp_path, text) == [renames.rename_message(old, new)]
    assert new in TEMPLATE_FIELDS


@pytest.mark.parametrize(
    ("old", "new"),
    [
        *renames.COMMANDS.items(),
        ("group found", "cluster bootstrap"),
        ("group status", "cluster status"),
        ("storage verify", "wal verify"),
    ],
)
def test_old_command(old: str, new: str) -> None:
    result = run(*old.split(), "--help")

    assert result.exit_code == 2
    assert renames.rename_message(f"lb {old}", f"lb {new}") in result.stderr
    assert run(*new.split(), "--help").exit_code == 0


@pytest.mark.parametrize(("command", "new"), renames.FLAGS.items())
def test_old_flag(command: str, new: str) -> None:
    *words, old = command.split()
    result = run(*words, old)

    assert result.exit_code == 2
    assert renames.rename_message(old, new) in result.stderr
    assert new in run(*words, "--help").stdout


def test_old_view_value(api: AdminHarness) -> None:
    assert "cluster" in run("backend", "list", "app", "--view", "group").stderr
    for path in ("/v1/overview", "/v1/upstreams"):
        assert "cluster" in api.get(f"{path}?view=group").plain["hint"]


@pytest.mark.parametrize(("old", "new"), renames.CA_FILES.items())
def test_old_ca_file_does_not_lead_to_a_second_ca(tmp_path: Path, old: str, new: str) -> None:
    (tmp_path / old).touch()

    result = run("cluster", "cert", "a", "--ca-dir", str(tmp_path))

    assert result.exit_code == 1
    assert renames.rename_message(old, new) in result.stderr
    assert [each.name for each in tmp_path.iterdir()] == [old]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        *renames.API_PATHS.items(),
        ("/v1/group/found", "/v1/cluster/bootstrap"),
        ("/v1/exchanges/*", "/v1/requests/*"),
    ],
)
def test_old_api_path(api: AdminHarness, old: str, new: str) -> None:
    message = renames.rename_message(old, new).replace("*", "7")

    for method in ("GET", "POST"):
        response = api.ask(method, old.replace("*", "7"))
        assert (response.status, response.plain["detail"]) == (404, message)
    assert new.replace("*", "{id}") in openapi_document()["paths"]


@pytest.mark.parametrize(("old", "new"), renames.API_PARAMETERS.items())
def test_old_query_parameter(api: AdminHarness, old: str, new: str) -> None:
    response = api.ask("POST", f"/v1/cache/purges?{old}=1", {"tag": "a"})

    assert response.status == 400
    assert response.plain["detail"] == renames.rename_message(f"?{old}", f"?{new}")


def test_query_of_a_purged_page_may_use_any_name(api: AdminHarness) -> None:
    assert api.ask("PURGE", "/table?rows=10").status == 200


def test_rollout_with_the_old_cluster_section_is_not_replicated(api: AdminHarness) -> None:
    response = api.ask("POST", "/v1/rollouts", {"config": f'[group]\nsecret = "s"\n{LISTENER}'})

    assert response.code == "config-invalid"
    assert renames.rename_message("group", "cluster") in response.plain["detail"]
    assert not api.instance.store.registry.rollouts


def test_old_cluster_section_is_reported_while_a_rollout_is_active(tmp_path: Path) -> None:
    store_rollout(tmp_path, LISTENER)

    errors = errors_in(tmp_path, f'[group]\nlisten = "127.0.0.1:9901"\n{LISTENER}')

    assert errors == [renames.rename_message("group", "cluster")]


def test_stored_rollout_with_an_old_plugin_setting_prevents_the_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("STATE_DIRECTORY", raising=False)
    stored = store_rollout(tmp_path, plugin_config("rewrite", 'strip = "/a"'))
    (tmp_path / "lb.toml").write_text(LISTENER)

    text = parse_to_dict(str(tmp_path / "lb.toml"), at_start=True)["text"]

    assert str(stored) in text
    assert renames.rename_message("strip", "strip_prefix") in text


@pytest.mark.parametrize("stored", [*RefusalCode, "in-a-store"])
def test_every_stored_error_code_has_a_public_one(stored: str) -> None:
    code = error_to_api_problem(RefusedError(stored, "refused")).code

    assert code == renames.STORED.get(stored, stored)
    assert code in PROBLEM_KINDS


def test_changelog_lists_every_rename() -> None:
    rows = [line for line in CHANGELOG.read_text().splitlines() if line.startswith("|")]
    tables = [value for name, value in vars(renames).items() if name.isupper() and name[0] != "_"]

    for old, new in (pair for table in tables for pair in table.items()):
        last = old.replace(" ", ".").replace("/", ".").rpartition(".")[2]
        assert any(last in row and new.replace("*", "{id}") in row for row in rows), old
