"""`lb config diff -c FILE` as a CI job runs it: in another directory, and without the members' secrets."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import Result

from cli.harness import run
from harness.admin_api import AdminHarness, admin_harness_in
from lb.config.display.diff import diff as compare
from lb.config.load import load
from lb.errors import ExitCode

TOKEN = "read-0123456789abcdef"
SECRETS = {
    "admin-token": "admin-0123456789abcdef",
    "health-headers": "Authorization: Bearer 0123456789abcdef",
    "users": "ann:$2y$05$GoKXtL0zYUZ1xsQxYv5YfOQyJ8m0yJv1b8Qm8dOq9kH3bqQ0pM1yS",
}
CONFIG = """
include = ["{includes}/*.toml"]
[admin]
tokens = [
  {{ name = "ci", role = "read", token = "${{CI_TOKEN}}" }},
  {{ name = "ops", role = "admin", token_file = "admin-token" }},
]
[notify]
url = "${{WEBHOOK}}"
[site.shop]
host = "shop.test"
tls = false
backends = ["127.0.0.1:9001", "127.0.0.1:9002"]
health = {{ path = "/health", headers_file = "health-headers" }}
plugins = [{{ use = "basic_auth", file = "users" }}, {{ use = "rate_limit", rate = "10/s" }}]
"""


@pytest.fixture
def admin_api(tmp_path: Path) -> Iterator[AdminHarness]:
    for name in ("member", "checkout", "includes"):
        (tmp_path / name).mkdir()
    with admin_harness_in(tmp_path / "member") as opened:
        for name, text in SECRETS.items():
            (tmp_path / "member" / name).write_text(text + "\n")
        (tmp_path / "includes" / "log.toml").write_text('[log]\nlevel = "info"\n')
        opened.instance.path.write_text(CONFIG.format(includes=tmp_path / "includes"))
        loaded = load(str(opened.instance.path), {"CI_TOKEN": TOKEN, "WEBHOOK": "https://chat.test/hook"})
        opened.instance.config, opened.instance.included_files = loaded.config, loaded.files[1:]
        opened.run(opened.instance.apply_file())
        yield opened


def diff(admin_api: AdminHarness, old: str = "", new: str = "", *options: str) -> Result:
    path = admin_api.instance.path.parent.parent / "checkout" / "lb.toml"
    path.write_text(admin_api.instance.path.read_text().replace(old, new))
    return run("config", "diff", "-c", str(path), *options, admin_api=admin_api, LB_TOKEN=TOKEN)


def drain(admin_api: AdminHarness) -> None:
    result = run(
        "backend", "drain", "shop", "127.0.0.1:9001", admin_api=admin_api, LB_TOKEN=SECRETS["admin-token"]
    )
    assert result.exit_code == 0, result.output


def test_missing_secrets_are_reported_but_are_no_difference(admin_api: AdminHarness) -> None:
    result = diff(admin_api)

    assert (result.exit_code, result.stdout) == (0, "")
    for name in (*SECRETS, "CI_TOKEN", "WEBHOOK"):
        assert name in result.stderr


def test_a_plugin_whose_files_are_present_is_still_compared(admin_api: AdminHarness) -> None:
    result = diff(admin_api, "10/s", "20/s")

    assert result.exit_code == 1
    assert 'rate_limit: rate "10/s" -> "20/s"' in result.stdout


@pytest.mark.parametrize(
    ("old", "new"), [("10/s", "fast"), ("tls =", "tsl ="), ('"shop.test"', '"${HOST_NAME}"')]
)
def test_missing_secrets_do_not_excuse_other_errors(admin_api: AdminHarness, old: str, new: str) -> None:
    assert diff(admin_api, old, new).exit_code == ExitCode.INVALID_CONFIG


def test_a_rename_is_refused_only_if_it_undoes_a_command(admin_api: AdminHarness) -> None:
    assert diff(admin_api, "site.shop", "site.store").exit_code == 1
    drain(admin_api)
    registry = admin_api.instance.store.registry

    result = diff(admin_api, "site.shop", "site.store")

    assert result.exit_code == ExitCode.REFUSED
    assert "\nrequests that would go elsewhere:\n  shop.test on " in result.stdout
    assert "now:   shop (127.0.0.1:9002)\n    after: store (127.0.0.1:9001, 127.0.0.1:9002)" in result.stdout
    assert "undoes `lb backend drain shop 127.0.0.1:9001` (by ops via a at " in result.stdout
    assert admin_api.instance.store.registry is registry
    data = json.loads(diff(admin_api, "site.shop", "site.store", "-o", "json").stdout)
    assert (data["verdict"], [each["host"] for each in data["undone"]]) == ("refused", ["shop.test"])


def test_a_list_without_an_active_backend_is_refused(admin_api: AdminHarness) -> None:
    drain(admin_api)

    result = diff(admin_api, ', "127.0.0.1:9002"', "")

    assert result.exit_code == ExitCode.REFUSED
    assert "the backend list of shop would be refused" in result.stdout


def test_there_is_no_verdict_without_the_files_that_the_instance_includes(
    admin_api: AdminHarness, tmp_path: Path
) -> None:
    (tmp_path / "includes" / "log.toml").unlink()

    result = diff(admin_api)

    assert result.exit_code == ExitCode.MISSING
    assert "cannot tell" in result.stderr


def test_a_missing_secret_is_an_error_in_the_instances_own_file(admin_api: AdminHarness) -> None:
    (admin_api.instance.path.parent / "users").unlink()
    variables = {"LB_TOKEN": TOKEN, "CI_TOKEN": TOKEN, "WEBHOOK": "https://chat.test/hook"}

    result = run("config", "diff", admin_api=admin_api, **variables)

    assert (result.exit_code, "users" in result.stderr) == (ExitCode.INVALID_CONFIG, True)


def test_the_machine_that_checks_a_file_need_not_be_a_member(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = f'members = {{ "{admin_api.instance.config.instance.name}" = "10.0.0.1:9901" }}'
    cluster = f'[cluster]\naddress = ":9901"\n{members}\nsecret_file = "cluster.secret"\n'
    monkeypatch.setattr("socket.gethostname", lambda: "ci-runner")

    result = diff(admin_api, "[notify]", f"[instance]\nwatch = true\n{cluster}[notify]")

    assert result.exit_code == 1, result.output
    assert "cluster" in result.stdout
    assert "ci-runner" not in result.output


def test_an_error_of_the_instance_is_not_reported_as_a_difference(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail() -> None:
        raise RuntimeError("broken")

    monkeypatch.setattr(admin_api.instance, "reload_baseline", fail)

    assert diff(admin_api).exit_code == ExitCode.MISSING


def test_there_is_no_verdict_if_the_instance_has_a_setting_of_a_later_version(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    dump = admin_api.instance.config.model_dump(mode="json") | {"later": True}
    monkeypatch.setattr(type(admin_api.instance.config), "model_dump_json", lambda _, **__: json.dumps(dump))

    result = diff(admin_api)

    assert (result.exit_code, "same version" in result.stderr) == (ExitCode.MISSING, True)


def test_an_empty_variable_is_a_missing_secret(admin_api: AdminHarness) -> None:
    path = str(admin_api.instance.path)

    result = run("config", "diff", "-c", path, admin_api=admin_api, LB_TOKEN=TOKEN, CI_TOKEN="", WEBHOOK="")

    assert (result.exit_code, result.stdout) == (0, "")
    assert "CI_TOKEN; WEBHOOK" in result.stderr


@pytest.mark.parametrize("variable", ["LB_TOKEN", "CLOUD_SECRET"])
@pytest.mark.parametrize("output", [(), ("-o", "json")])
@pytest.mark.parametrize(
    ("old", "new", "status"),
    [('"shop.test"', '"${%s}.test"', 1), ("10/s", "${%s:-1/s}", ExitCode.INVALID_CONFIG)],
)
def test_a_secret_from_the_environment_is_not_printed(
    admin_api: AdminHarness, variable: str, output: tuple[str, ...], old: str, new: str, status: int
) -> None:
    path = admin_api.instance.path.with_name("edited.toml")
    path.write_text(admin_api.instance.path.read_text().replace(old, new % variable))
    variables = {"LB_TOKEN": TOKEN, "CLOUD_SECRET": "Cloud-0123456789abcdef"}

    result = run("config", "diff", "-c", str(path), *output, admin_api=admin_api, **variables)

    assert result.exit_code == status, result.output
    assert (f"${{{variable}:-1/s}}" if status == ExitCode.INVALID_CONFIG else "***") in result.output
    assert "0123456789" not in result.output


def output_with_secret(admin_api: AdminHarness, old: str, new: str, secret: str) -> str:
    path = admin_api.instance.path.with_name("edited.toml")
    path.write_text(admin_api.instance.path.read_text().replace(old, new))
    return run("config", "diff", "-c", str(path), admin_api=admin_api, LB_TOKEN=TOKEN, API_KEY=secret).output


def test_a_secret_that_starts_with_a_slash_is_masked_unless_it_names_a_file(admin_api: AdminHarness) -> None:
    secret = "/9j4AAQSkZJRgABAQ"

    assert '"/health?v=***"' in output_with_secret(admin_api, "/health", "/health?v=${API_KEY}", secret)
    assert secret in output_with_secret(admin_api, '"users"', '"${API_KEY}"', secret)


@pytest.mark.parametrize(
    ("old", "new", "secret", "expected"),
    [
        ("/health", "/health?v=${API_KEY}", f"{TOKEN[:10]}-and-the-rest", '"/health?v=***"'),
        ("/health", "/health?v=${API_KEY}", 'a"quote-and-the-rest', '"/health?v=***"'),
        ("10/s", "${API_KEY}", "backslash\\and-the-rest", '"${API_KEY}" is not a rate'),
        ("shop.test", "${API_KEY}.test", "lower-case-AND-THE-REST", "***.test"),
    ],
)
def test_no_part_of_a_secret_is_printed(
    admin_api: AdminHarness, old: str, new: str, secret: str, expected: str
) -> None:
    output = output_with_secret(admin_api, old, new, secret)

    assert expected in output
    assert "the-rest" not in output


@pytest.mark.parametrize(("old", "new"), [("/health", "/health?v=${B_KEY}"), ("10/s", "${B_KEY}")])
def test_a_shortened_secret_is_masked_although_another_has_its_prefix(
    admin_api: AdminHarness, old: str, new: str
) -> None:
    path = admin_api.instance.path.with_name("edited.toml")
    text = admin_api.instance.path.read_text().replace("CI_TOKEN", "A_KEY")
    path.write_text(text.replace(old, new))
    variables = {"LB_TOKEN": TOKEN, "A_KEY": "eyJhbGci" + "a" * 300, "B_KEY": "eyJhbGci" + "the-rest" * 30}

    output = run("config", "diff", "-c", str(path), admin_api=admin_api, **variables).output

    assert ('"${B_KEY}" is not a rate' if old == "10/s" else "***...") in output
    assert "the-rest" not in output


@pytest.mark.parametrize(
    ("included", "expected"),
    [
        ("[log]\nlevel = 3\n", "***.toml:2:"),
        ('[site.extra]\nhost = "${B_KEY}.test"\ntls = false\nrespond.status = 204\n', "***.test"),
    ],
)
def test_the_secrets_of_an_include_and_of_its_file_are_masked(
    admin_api: AdminHarness, included: str, expected: str
) -> None:
    variables = {"LB_TOKEN": TOKEN, "A_KEY": "first-and-the-rest", "B_KEY": "second-and-the-rest"}
    path = admin_api.instance.path.with_name("edited.toml")
    path.write_text(re.sub("include = .*", 'include = "${A_KEY}.toml"', admin_api.instance.path.read_text()))
    path.with_name(f"{variables['A_KEY']}.toml").write_text(included)

    output = run("config", "diff", "-c", str(path), admin_api=admin_api, **variables).output

    assert "the-rest" not in output
    assert expected in output


def test_a_secret_that_the_edit_removes_is_masked(admin_api: AdminHarness) -> None:
    secret, running = "old-value-and-the-rest", admin_api.instance.path.with_name("running.toml")
    running.write_text(admin_api.instance.path.read_text().replace("/health", "/health?v=${API_KEY}"))
    variables = {"CI_TOKEN": TOKEN, "WEBHOOK": "https://chat.test/hook", "API_KEY": secret}
    admin_api.instance.config = load(str(running), variables).config

    output = output_with_secret(admin_api, "", "", secret)

    assert '"/health?v=***" -> "/health"' in output


def test_a_variable_that_neither_config_uses_hides_nothing(admin_api: AdminHarness) -> None:
    assert "production.test" in output_with_secret(admin_api, "shop.test", "production.test", "production-42")


def test_an_edited_backend_appears_once_and_before_the_runtime_changes(admin_api: AdminHarness) -> None:
    drain(admin_api)

    lines = diff(admin_api, "9002", "9003").stdout.splitlines()

    assert [each.split()[1:3] for each in lines[:2]] == [["-", "127.0.0.1:9002"], ["+", "127.0.0.1:9003"]]
    assert lines[2] == "requests that would go elsewhere:"
    assert lines[-2] == "runtime changes in the edited lists:"
    assert "127.0.0.1:9001: state is draining" in lines[-1]


def test_a_review_only_counts_the_runtime_changes_of_other_lists(admin_api: AdminHarness) -> None:
    drain(admin_api)

    result = diff(admin_api, "10/s", "20/s")

    assert "draining" not in result.stdout
    assert "other backend lists: 1;" in result.stderr
    assert "draining" in diff(admin_api).stdout


CUSTOM = """
[plugins]
dirs = "custom"
[site.shop]
host = "shop.test"
tls = false
backends = "127.0.0.1:9001"
error_pages.503 = "busy.html"
plugins = { use = "stamp", word = "running-secret" }
"""
STAMP = """
from dataclasses import dataclass
from lb.plugin import Plugin, Secret
class Stamp(Plugin["Stamp.Config"]):
    name = "stamp"
    @dataclass
    class Config:
        word: Secret
    def on_request(self, req):
        return None
"""


@pytest.fixture
def checkout(admin_api: AdminHarness, tmp_path: Path) -> Path:
    """Give the instance and the checkout the same plugin and error page."""
    for name in ("member", "checkout"):
        (tmp_path / name / "custom").mkdir(mode=0o755)
        (tmp_path / name / "custom" / "stamp.py").write_text(STAMP)
        (tmp_path / name / "busy.html").write_text("Busy")
    admin_api.instance.path.write_text(CUSTOM)
    admin_api.instance.config = load(str(admin_api.instance.path), {}).config
    admin_api.instance.included_files = ()
    admin_api.run(admin_api.instance.apply_file())
    return tmp_path / "checkout"


@pytest.mark.usefixtures("checkout")
def test_the_code_that_the_instance_runs_checks_its_settings(admin_api: AdminHarness) -> None:
    assert diff(admin_api).exit_code == 0
    assert diff(admin_api, "word", "phrase").exit_code == ExitCode.INVALID_CONFIG


def test_edited_code_is_reported_but_does_not_run(admin_api: AdminHarness, checkout: Path) -> None:
    (checkout / "custom" / "stamp.py").write_text(f"{STAMP}open({str(checkout / 'ran')!r}, 'w').close()")

    result = diff(admin_api, "running-secret", "reviewed-secret")

    assert (result.exit_code, result.stdout) == (1, "plugin stamp has new code\n")
    assert "was not run here" in result.stderr
    assert diff(admin_api, "tls =", "tsl =").exit_code == ExitCode.INVALID_CONFIG
    assert not (checkout / "ran").exists()


def test_a_new_balancer_does_not_run(admin_api: AdminHarness, checkout: Path) -> None:
    source = "from lb.plugin import balancer\nraise SystemExit\n@balancer('first')\nclass First: ...\n"
    (checkout / "custom" / "first.py").write_text(source)

    result = diff(admin_api, "tls =", 'balance = "first"\ntls =')

    assert result.exit_code == 1
    assert "balancer:first" in result.stderr


@pytest.mark.usefixtures("checkout")
def test_code_that_an_instance_does_not_report_is_no_difference(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lb.admin.endpoints.reads.code_digests", lambda _: {})

    result = diff(admin_api)

    assert (result.exit_code, result.stdout) == (0, "")
    assert "was not run here" in result.stderr


def test_an_edited_error_page_is_named(admin_api: AdminHarness, checkout: Path) -> None:
    page, running = admin_api.instance.path.parent / "busy.html", admin_api.instance.config
    for each in (checkout / "busy.html", page):
        each.write_text("Very busy")

    result = diff(admin_api)

    assert (result.exit_code, result.stdout) == (1, f"error page {page} has new content\n")
    assert compare(running, load(str(admin_api.instance.path), {}).config).changed == [result.stdout.strip()]
