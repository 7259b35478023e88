"""A start and `lb check` judge the stored rollout, and never put the local file in its place."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from lb.cli.instance.check import check
from lb.config.load import ConfigErrors, LoadCache
from lb.config.source.rollout import StoredRollout
from lb.control.parsing.parser_process import (
    ConfigInvalid,
    ConfigValid,
    ParseRequest,
    parse,
    validate_with_cache,
)

SITE = '[listener.web]\naddress = "127.0.0.1:8080"\n[route.app]\nrespond.status = 200\n'


@pytest.fixture
def main(tmp_path: Path) -> Path:
    path = tmp_path / "lb.toml"
    path.write_text(f'instance.data_dir = "data"\n{SITE}')
    (tmp_path / "data").mkdir()
    return path


def store(main: Path, text: str) -> None:
    (main.parent / "data/rollout.toml").write_bytes(StoredRollout(4, "new.toml", text).to_bytes())


def start(main: Path) -> ConfigValid | ConfigInvalid:
    request = ParseRequest(str(main), at_start=True)
    return parse(request, validate_with_cache(request, LoadCache()))


@pytest.mark.parametrize("fault", ['plugins = { use = "basic_auth", file = "missing" }', "unknown = 1"])
def test_invalid_rollout_fails_a_start_and_a_check(main: Path, fault: str) -> None:
    store(main, SITE + fault)

    started, checked = start(main), CliRunner().invoke(check, [str(main)]).exception

    assert isinstance(started, ConfigInvalid)
    assert isinstance(checked, ConfigErrors)
    for cause, remedies in (started.problems, checked.problems):
        assert (cause.file, cause.line) == ("new.toml", 5)
        assert remedies.file.endswith("data/rollout.toml")
        assert "lb rollout detach" in remedies.hint


def test_damaged_rollout_fails_a_start(main: Path) -> None:
    (main.parent / "data/rollout.toml").write_text("")
    assert isinstance(start(main), ConfigInvalid)


def test_start_tolerates_in_a_rollout_what_it_tolerates_in_a_file(main: Path) -> None:
    store(
        main, SITE + '[listener.tls]\naddress = "127.0.0.1:8443"\ntls = { cert = "no.pem", key = "no.key" }'
    )
    started = start(main)
    assert isinstance(started, ConfigValid), started
    assert started.loaded["rollout"]


def test_valid_rollout_or_none_passes(main: Path) -> None:
    assert CliRunner().invoke(check, [str(main)]).exit_code == 0
    store(main, SITE)
    assert CliRunner().invoke(check, [str(main)]).exit_code == 0
