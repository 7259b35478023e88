"""Every secret has a `_file` form, which behaves in plugins as it does in the core sections."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from config.harness import SMALLEST, ConfigDir
from lb.config.display.diff import diff
from lb.config.display.key_docs import render_config
from lb.config.files.secret_files import secret_file_paths
from lb.config.load import LoadCache, complete_config, read_and_validate
from lb.config.plugins.discovery import discover_plugins
from lb.config.plugins.plugin_settings import build_settings_section
from lb.config.sections.schema import Config
from lb.config.validation.privileged_settings import find_settings_requiring_token
from lb.config.values.section import Section, config_keys, find_section_type
from lb.errors import OperatorError
from lb.plugin import Plugin, Secret, option
from lb.plugin.loader import load_plugin_class
from lb.testing import make

OLD, NEW = "old-marker-" + "a" * 30, "new-marker-" + "b" * 30
HASH = "$2b$10$qQIW9C8dSsDyETaH9q9d6OK6QB3aHiwJNRuh3HmnA6qy5mnH8zOGi"
OIDC = 'use = "oidc", allow.sub = "u1", issuer = "https://login.example.com", client_id = "a"'
STICKY = 'use = "sticky", secret_file = "key"'


def with_plugin(workdir: ConfigDir, entry: str, content: str | None) -> str:
    """Return a config whose line 7 is the plugin entry, and write the file `key`."""
    if content is not None:
        (workdir.path / workdir.write(content, "key")).chmod(0o600)
    return f"""
[site.a]
host = "*"
tls = false
backends = "127.0.0.1:9001"
route.b.path = "/b/"
plugins = {{ {entry} }}
"""


def sections_below(section: type[Section]) -> Iterator[type[Section]]:
    yield section
    for field in config_keys(section).values():
        if inner := find_section_type(field.annotation):
            yield from sections_below(inner)


def test_every_secret_has_a_file_form() -> None:
    known = discover_plugins([], [])
    plugins = [
        load_plugin_class(known.files["plugin", name].to_dict(), name) for name in known.names("plugin")
    ]
    secrets = set()
    tops: list[type[Section]] = [Config, *map(build_settings_section, plugins)]
    for top in tops:
        for section in sections_below(top):
            for key, field in config_keys(section).items():
                has_secret_type = re.search(
                    r"Secrets?\(|BearerToken\(", repr((field.annotation, field.metadata))
                )
                if has_secret_type or re.search(r"(secret|password|token)$", key):
                    secrets.add(key)
                    assert has_secret_type, f"{key} in {section.noun} is not declared as a secret"
                    assert f"{key}_file" in config_keys(section), f"{key} in {section.noun} has no file form"

    assert secrets >= {"token", "eab_key", "headers", "cookie_secret", "users", "append"}


@pytest.mark.parametrize(
    ("entry", "content", "key", "value"),
    [
        ('use = "jwt", algorithms = "HS256", secret_file = "key"', f"{OLD}\n", "secret", OLD),
        (STICKY, f"{NEW}\r\n\n{OLD}\n", "secret", [NEW, OLD]),
        (f'{OIDC}, cookie_secret_file = "key"', OLD, "cookie_secret", [OLD]),
        (f'{OIDC}, cookie_secret_file = "key", client_secret_file = "key"', OLD, "client_secret", OLD),
        ('use = "basic_auth", users_file = "key"', f"\ufeffann:{HASH}\n", "users", {"ann": HASH}),
        ('use = "basic_auth", users_file = "key"', f"# Staff\nann:{HASH}\n", "users", {"ann": HASH}),
        (
            'use = "headers", request = { set.x-a = "1", set_file = "key" }',
            f"x-key: a:{OLD}\n",
            "request",
            {"remove": [], "rename": {}, "set": {"x-a": "1", "x-key": f"a:{OLD}"}, "append": {}},
        ),
    ],
)
def test_plugin_receives_the_secret(
    workdir: ConfigDir, entry: str, content: str, key: str, value: Any
) -> None:
    loaded = workdir.load(with_plugin(workdir, entry, content))

    for route in ("a", "a.b"):
        assert (loaded.config.route[route].plugins[0].values or {})[key] == value
    assert loaded.warnings == ()
    assert secret_file_paths(loaded.config) == (str(workdir.path / "key"),)
    assert not re.search(r"marker|\$2b", render_config(loaded.config))


@pytest.mark.parametrize(
    ("entry", "content", "message"),
    [
        (STICKY, None, "key: no such file"),
        (STICKY, " \n", "key: the file is empty"),
        (STICKY, "marker-short", "at least 16 characters"),
        (STICKY, f"{OLD}\n{NEW}\n{OLD}x", "secret must have one value, or two"),
        (f'{STICKY}, secret = "{OLD}"', NEW, "either inline or in a file, not both"),
        (f'use = "sticky", secret_file = "{OLD}"', None, "looks like a secret rather than a file name"),
        ('use = "jwt", algorithms = "HS256", secret_file = "key"', f"{OLD}\n{NEW}", "control characters"),
        ('use = "basic_auth", users_file = "key"', OLD, "line 1 is not of the form NAME: VALUE"),
        ('use = "basic_auth", users_file = "key"', f"ann:{HASH}\nann:{HASH}", "line 2 repeats a name"),
        ('use = "basic_auth", users_file = "key"', f"ann:{OLD}", "neither bcrypt nor argon2"),
    ],
)
def test_error_is_at_the_file_key(workdir: ConfigDir, entry: str, content: str | None, message: str) -> None:
    text = with_plugin(workdir, entry, content)

    [problem] = workdir.errors(text)

    assert message in problem.message
    assert problem.line == 7
    assert text.splitlines()[6][: problem.column - 1].endswith("_file = ")
    assert "marker" not in repr(problem)


@pytest.mark.parametrize(
    "entry", ['use = "headers", request.set_file = "key"', 'use = "basic_auth", users_file = "key"']
)
def test_error_does_not_quote_a_secret_that_was_taken_for_a_name(workdir: ConfigDir, entry: str) -> None:
    [problem] = workdir.errors(with_plugin(workdir, entry, "Authorization Bearer marker:rest"))

    assert "marker" not in repr(problem)


def test_new_content_is_a_config_change(workdir: ConfigDir) -> None:
    cache, versions = LoadCache(), []
    path = workdir.write(with_plugin(workdir, STICKY, None))
    for secret in (OLD, OLD, NEW):
        workdir.write(secret, "key")
        versions.append(complete_config(read_and_validate(path, {}, cache=cache), {}))
    first, same, rotated = versions

    assert first.digest == same.digest != rotated.digest
    assert not diff(first.config, same.config)
    [change] = diff(first.config, rotated.config).changed
    assert change.startswith("site.a.plugins")
    assert "marker" not in change


def test_world_readable_file_is_reported_once(workdir: ConfigDir) -> None:
    text = with_plugin(workdir, STICKY, OLD) + f"route.b.plugins = {{ {STICKY}, cookie = 'b' }}"
    (workdir.path / "key").chmod(0o644)

    assert sum("is world-readable" in each for each in workdir.load(text).warnings) == 1


def test_file_in_a_nested_table_is_private(workdir: ConfigDir) -> None:
    entry = 'use = "headers", request.set_file = "key"'
    text = SMALLEST + f'[route.a]\npath = "/a"\nfiles = "."\nplugins = {{ {entry} }}'
    workdir.write(f"x-key: {OLD}", "key")

    assert str(workdir.path / "key") in workdir.load(text).config.instance.private
    assert any(find_settings_requiring_token({"plugins": {"use": {"request": {"set_file": "/a"}}}}))


@dataclass
class Account:
    key: Secret | None = option("A secret in a list of tables.", None)


class Custom(Plugin["Custom.Config"]):
    name = "custom"

    @dataclass
    class Config:
        accounts: list[Account] = option("Accounts.", [])
        token: Secret = option("A secret whose file the plugin reads itself.", "")
        token_file: str = option("That file.", "")


def test_any_plugin_gets_the_file_form(tmp_path: Path) -> None:
    (tmp_path / "key").write_text(OLD)

    config = make(Custom, {"accounts": [{}, {"key_file": str(tmp_path / "key")}], "token_file": "x"}).config

    assert config == Custom.Config([Account(None), Account(OLD)], "", "x")


class ApiKey(Plugin["ApiKey.Config"]):
    name = "api_key"

    @dataclass
    class Config:
        key: Secret
        spare: Secret | None = None
        old: list[Secret] = option("Previous keys.", [])
        users: dict[str, Secret] = option("Keys by user.", {})
        optional: Secret = ""


@pytest.mark.parametrize(
    "settings", [{"key": ""}, {"key": " "}, {"spare": ""}, {"old": [OLD, ""]}, {"users": {"ann": ""}}]
)
def test_plugin_never_receives_an_empty_secret_that_it_does_not_expect(settings: dict[str, Any]) -> None:
    with pytest.raises(OperatorError, match="the secret is empty"):
        make(ApiKey, {"key": NEW, **settings})


def test_secret_may_be_empty_if_that_is_its_default_or_it_is_a_header(workdir: ConfigDir) -> None:
    entry = f'use = "headers", request.set = {{ x-a = "", x-b = "{OLD}" }}'

    assert make(ApiKey, {"key": NEW, "optional": ""}).config.optional == ""
    assert "marker" not in render_config(workdir.load(with_plugin(workdir, entry, None)).config)


@pytest.mark.parametrize(
    ("plugins", "expected"),
    [
        ('{ LOGIN, allow.groups = "b" }, "compress"', ['oidc: allow.groups "a" -> "b"']),
        ('{ LOGIN, allow.groups = "a" }', ["- compress"]),
        ('"compress", { LOGIN, allow.groups = "a" }', ["now run in the order compress, oidc"]),
        (
            '{ LOGIN, allow.groups = "a" }, "compress", "request_id"',
            ['+ { use = "request_id", on_error = "closed" }'],
        ),
    ],
)
def test_change_of_a_long_plugin_list_names_only_what_was_edited(
    workdir: ConfigDir, plugins: str, expected: list[str]
) -> None:
    template = with_plugin(workdir, "ENTRY", OLD)
    login = f'{OIDC}, client_secret_file = "key"'
    old, new = (
        workdir.load(template.replace("{ ENTRY }", f"[{each}]").replace("LOGIN", login)).config
        for each in ('{ LOGIN, allow.groups = "a" }, "compress"', plugins)
    )

    found = [line for line in diff(old, new).changed if not line.startswith("plugin ")]

    assert found == [f"site.a.plugins {each}" for each in expected]
