"""`lb rollout apply` does not replace a config with one of its included files."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from lb.cli.root import lb
from lb.config.source.rollout import inline_includes, is_partial_config


@pytest.fixture(autouse=True)
def site_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("sites").mkdir()
    for name in "ab":
        Path(f"sites/{name}.toml").write_text(f'[site.{name}]\nhost = "{name}.example"\n')
    Path("sites/all.conf").write_text('include = "*.toml"\n[listener.web]\naddress = ":80"\n')


@pytest.mark.parametrize(
    ("main", "file", "partial"),
    [
        ('include = "sites/*.toml"', "sites/a.toml", True),
        ('include = "sites/*.toml"', "./sites/../sites/b.toml", True),
        ('include = "sites/*.toml"', "lb.toml", False),
        ('include = "sites/a.toml"', "sites/b.toml", False),
        ('include = "sites/a.toml"\n[listener.web]\naddress = ":80"', "sites/a.toml", True),
        ('include = "sites/a.toml"\n[instance]\nname = "a"', "sites/a.toml", False),
        ('include = "sites/all.conf"', "sites/a.toml", True),
        ('include = "sites/all.conf"', "sites/all.conf", False),
        ('include = "missing.toml"', "sites/a.toml", False),
        ("not TOML", "sites/a.toml", False),
    ],
)
def test_a_file_is_partial_if_the_config_has_other_shared_settings(
    main: str, file: str, partial: bool
) -> None:
    Path("lb.toml").write_text(main)

    assert is_partial_config(file, "lb.toml") is partial


def test_the_command_names_the_main_file() -> None:
    Path("lb.toml").write_text('include = "sites/*.toml"')

    result = CliRunner().invoke(lb, ["rollout", "apply", "--admin", "127.0.0.1:9", "sites/a.toml"])

    assert result.exit_code == 2
    assert "`lb rollout apply lb.toml`" in result.stderr


def test_an_included_file_in_another_encoding_is_named() -> None:
    Path("sites/b.toml").write_text("[site.b]", "utf-16")

    with pytest.raises(ValueError, match=r"^sites/b\.toml: .*save it as UTF-8"):
        inline_includes("sites/all.conf")
