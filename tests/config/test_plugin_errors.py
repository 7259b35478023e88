"""Errors in plugin settings name their key, mask only secrets, and are all reported in one run."""

import pytest

from config.harness import SMALLEST, ConfigDir
from lb.config.load import load

pytestmark = pytest.mark.usefixtures("maintenance_plugin")

SECRET = "marker-0123456789-abcdef-0123456789"


def route(entry: str) -> str:
    return f'[route.a]\nupstream = "app"\nplugins = {entry}\n{SMALLEST}'


def test_file_settings_are_relative_to_the_config_file(workdir: ConfigDir) -> None:
    workdir.write("Back soon", "conf/down.html")
    workdir.write("", "conf/users")
    entries = '{ use = "maintenance", flag_file = "down", page = "down.html" }'
    entries += ', { use = "basic_auth", file = "users" }'
    config = load(workdir.write(route(f"[{entries}]"), "conf/lb.toml"), {}).config
    maintenance, auth = (each.values or {} for each in config.route["a"].plugins)
    names = [maintenance["flag_file"], maintenance["page"], auth["file"]]
    assert names == [str(workdir.path / "conf" / each) for each in ("down", "down.html", "users")]


@pytest.mark.parametrize(
    ("entry", "key", "value"),
    [
        ('{ use = "maintenance", flag_file = "down", page = "gone.html" }', "page", '"gone.html"'),
        ('[{ use = "basic_auth", file = "gone" }]', "file", '"gone"'),
        ('{ use = "maintenance", status = 200 }', "status", "200"),
        (
            '{ use = "jwt", algorithms = "RS256", jwks_url = "a.example", issuer = [] }',
            "jwks_url",
            '"a.example"',
        ),
    ],
)
def test_an_error_names_its_key_and_points_at_the_value(
    workdir: ConfigDir, entry: str, key: str, value: str
) -> None:
    [problem] = workdir.errors(route(entry))
    assert problem.message.startswith(key)
    assert problem.source_line == f"plugins = {entry}"
    assert problem.source_line[problem.column - 1 :][: problem.width] == value


@pytest.mark.parametrize(
    "entry",
    [
        '{ use = "jwt", algorithms = "HS256", secret = "SECRET", refresh = "1s" }',
        '{ use = "jwt", algorithms = "HS256", secrte = "SECRET" }',
        '{ use = "basic_auth", users = { a = "SECRET" } }',
        '{ use = "basic_auth", users = "SECRET" }',
        '{ use = "headers", request.set.A = "SECRET", x = 1 }',
        '{ use = "sticky", secret = ["SECRET"], same_site = "x" }',
        '{ use = "unknown", key = "SECRET" }',
        '[{ use = "redirect", to = "/a", x = 1 }, { use = "unknown", to = "SECRET" }]',
    ],
)
def test_secrets_and_unknown_settings_stay_masked(workdir: ConfigDir, entry: str) -> None:
    assert SECRET[:8] not in "".join(map(str, workdir.errors(route(entry.replace("SECRET", SECRET)))))


def test_all_errors_are_reported_in_one_run(workdir: ConfigDir) -> None:
    entry = '{ use = "maintenance", retry_after = "x", status = 200, content_type = "", page = "gone" }'
    problems = workdir.errors('cache.memory = "x"\n' + route(f"[{entry}, {{ use = 1 }}, {entry}]"))
    assert [each.line for each in problems] == [1] + [4] * 9
    assert [each.message.split()[0] for each in problems[2:5]] == ["status", "content_type", "page:"]


def test_removing_a_faulty_setting_causes_no_further_error(workdir: ConfigDir) -> None:
    entry = '{ use = "jwt", algorithms = "RS256", jwks_url = "a.example", issuer = [], refresh = "1h" }'
    assert len(workdir.errors(route(entry))) == 1


@pytest.mark.parametrize(
    ("entry", "values"),
    [
        ('{ use = "sticky", secret = ["short"] }', ['["*****"]']),
        ('{ use = "jwt", algorithms = "HS256", secret = "short" }', ['"*****"']),
        ('{ use = "redirect", to = "nope", status = 200 }', ['"nope"', "200"]),
        ('{ use = "cors", origins = ["*"], methods = ["A B"] }', ['["A B"]']),
    ],
)
def test_an_error_points_at_a_setting_that_it_only_mentions(
    workdir: ConfigDir, entry: str, values: list[str]
) -> None:
    problems = workdir.errors(route(entry))
    assert [each.source_line[each.column - 1 :][: each.width] for each in problems] == values


OWN_PLUGIN = """\
from dataclasses import dataclass
from lb.plugin import Plugin, SettingError

class Own(Plugin):
    name = "own"

    @dataclass
    class Config:
        low: int = 0
        high: int = 0
        step: int = 1

        def __post_init__(self):
            if self.step < 1:
                raise SettingError("step", "high or low, this must be positive")
            if self.low > self.high:
                raise SettingError(("high", "low"), "the range is empty")
            if self.low == 13:
                raise ValueError("low is unlucky")
"""


@pytest.mark.parametrize(
    ("settings", "marked"),
    [
        ("low = 1, high = 2, step = -5", ["-5"]),
        ("low = 3, high = 2", ["2"]),
        ("low = 3", ["3"]),
        ("low = 3, high = 2, step = -5", ["2", "-5"]),
        ('low = 3, high = "x"', ['"x"']),
        ("low = 13, high = 20", ["plugins"]),
    ],
)
def test_the_keys_of_an_error_decide_its_place_and_its_wording_does_not(
    workdir: ConfigDir, settings: str, marked: list[str]
) -> None:
    workdir.write(OWN_PLUGIN, "own/own.py")
    problems = workdir.errors('plugins.dirs = ["own"]\n' + route(f'{{ use = "own", {settings} }}'))
    assert [each.source_line[each.column - 1 :][: each.width] for each in problems] == marked
