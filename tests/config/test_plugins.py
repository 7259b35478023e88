"""Plugin code and secrets in a config are passed between processes but never displayed."""

import json

import pytest

from config.harness import SMALLEST, ConfigDir
from lb.config.display.key_docs import render_config
from lb.config.load import LoadedConfig
from lb.config.values.secrets import DUMP_DIGESTS
from lb.control.parsing.parser_process import loaded_config_from_dict, loaded_config_to_dict

SECRETS = ("first secret of all", "second secret of all", "third secret of all")
USES = f"""
[plugins]
use = [{{ use = "sticky", secret = ["{SECRETS[0]}", "{SECRETS[1]}"] }}]
[listener.web]
address = "127.0.0.1:1"
upstream = "app"
plugins = [{{ use = "sticky", secret = "{SECRETS[2]}" }}, "request_id"]
[upstream.app]
backends = ["127.0.0.1:2"]
"""


@pytest.fixture
def loaded(workdir: ConfigDir) -> LoadedConfig:
    return workdir.load(USES)


def test_secrets_and_code_are_never_displayed(loaded: LoadedConfig) -> None:
    shown = [
        render_config(loaded.config),
        loaded.config.model_dump_json(),
        json.dumps(loaded.config.model_dump(mode="json", context=DUMP_DIGESTS)),
    ]
    for text in shown:
        assert not [secret for secret in SECRETS if secret in text]
        assert "class Sticky" not in text
        assert '"*' not in text.replace('"***', "")


def test_comparison_detects_changed_secrets(loaded: LoadedConfig) -> None:
    marked = loaded.config.model_dump(mode="json", context=DUMP_DIGESTS)
    one, two = marked["plugins"]["use"][0]["secret"]
    assert one != two
    assert set(marked["plugins"]["code"]) == {"sticky", "request_id"}


def test_plugins_survive_serialization_between_processes(loaded: LoadedConfig) -> None:
    again = loaded_config_from_dict(json.loads(json.dumps(loaded_config_to_dict(loaded))))
    assert again.config == loaded.config
    assert again.config.plugins.use[0].values == loaded.config.plugins.use[0].values
    assert "class Sticky" in again.config.plugins.code["sticky"]["source"]


def test_internal_keys_cannot_be_set_in_a_config(workdir: ConfigDir) -> None:
    (problem,) = workdir.errors(USES.replace('"request_id"]', '{ use = "request_id", "*values" = {} }]'))
    assert problem.message == '"*values" is not a valid key'


def test_plugin_startup_warnings_are_reported_during_validation(workdir: ConfigDir) -> None:
    hash_ = "$apr1$abcdefgh$h9FWgUz3n9YxylKLlR5SQ/"  # The default format of `htpasswd`.
    workdir.write(f"alice:{hash_}\n", "users")
    use = f'plugins = [{{ use = "basic_auth", file = "{workdir.path}/users" }}]'
    text = SMALLEST.replace('upstream = "app"', f'upstream = "app"\n{use}', 1)

    [warning] = workdir.load(text).warnings

    assert warning.startswith("listener.web: basic_auth: 1 of 1 password hashes use $apr1$")


def test_config_differs_when_the_code_of_a_used_plugin_changes(workdir: ConfigDir) -> None:
    (workdir.path / "own").mkdir()
    plugin = "from lb.plugin import Plugin\n\n\nclass P(Plugin[None]):\n    name = '{}'\n"
    text = "[plugins]\ndirs = ['own']\nuse = ['mine']\n" + SMALLEST

    def digest(mine: str, other: str) -> str:
        workdir.write(plugin.format("mine") + mine, "own/mine.py")
        workdir.write(plugin.format("other") + other, "own/other.py")
        return workdir.load(text).digest

    before = digest("", "")
    assert digest("", "# Changed") == before
    assert digest("# Changed", "") != before
