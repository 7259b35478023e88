"""A rolled-out config replaces most of the local config file."""

import tomllib

import pytest

from config.harness import SMALLEST, ConfigDir
from lb.config.load import ConfigErrors, LoadedConfig, load
from lb.config.source.rollout import (
    StoredRollout,
    inline_includes,
    read_stored_rollout,
    shared_sections_digest,
    strip_local_sections,
)

pytestmark = pytest.mark.usefixtures("maintenance_plugin")

OWN_FILE = """
[instance]
name = "a"
[log]
level = "${LEVEL:-debug}"
[listener.old]
address = ":8081"
upstream = "old"
[upstream.old]
backends = ["127.0.0.1:1"]
"""
ROLLED = """
[listener.web]
address = "${WHERE}:8080"
tls = { cert = "web.pem", key = "web.key" }
[upstream.app]
backends = ["127.0.0.1:9001"]
"""
PLAIN = ROLLED.replace('tls = { cert = "web.pem", key = "web.key" }', "")
ENVIRON = {"WHERE": "127.0.0.1"}


def rolled(text: str, replaced_digest: str = "") -> StoredRollout:
    return StoredRollout(17, "new.toml", text, replaced_digest)


def read(workdir: ConfigDir, text: str, replaced_digest: str = "") -> LoadedConfig:
    return load("lb.toml", ENVIRON, rolled_out=lambda _: rolled(text, replaced_digest))


def test_rollout_replaces_all_but_instance_specific_settings(workdir: ConfigDir) -> None:
    workdir.write(OWN_FILE)
    loaded = read(workdir, PLAIN)
    config = loaded.config
    assert (config.instance.name, config.log.level) == ("a", "debug")
    assert list(config.listener) == ["web"]
    assert config.listener["web"].address == ["127.0.0.1:8080"], "variables are this instance's"
    assert list(config.upstream) == ["app"]
    assert loaded.rollout is not None
    assert (loaded.rollout.id, loaded.rollout.edited_since) == (17, False)
    assert loaded.files == (str(workdir.path / "lb.toml"),)


def test_errors_name_the_file_that_was_rolled_out(workdir: ConfigDir) -> None:
    workdir.write(OWN_FILE)
    with pytest.raises(ConfigErrors) as raised:
        read(workdir, ROLLED)
    assert f"new.toml:4:16: error: {workdir.path}/web.pem: no such file" in str(raised.value)


def test_a_rollout_is_one_file(workdir: ConfigDir) -> None:
    workdir.write(OWN_FILE)
    with pytest.raises(ConfigErrors, match="a rollout must be a single file"):
        read(workdir, 'include = ["x.toml"]\n' + PLAIN)


@pytest.mark.parametrize(
    ("edit", "edited_since"),
    [
        ("", False),
        ("# a comment\n", False),
        ('[access_log]\noutput = "off"\n', False),
        ('[upstream.more]\nbackends = ["127.0.0.1:2"]\n', True),
    ],
)
def test_local_changes_outside_instance_settings_are_detected(
    workdir: ConfigDir, edit: str, edited_since: bool
) -> None:
    workdir.write(OWN_FILE)
    before = read(workdir, PLAIN).rollout
    assert before is not None
    workdir.write(OWN_FILE + edit)
    after = read(workdir, PLAIN, before.local_digest).rollout
    assert after is not None
    assert after.edited_since == edited_since


def test_file_that_matches_the_rollout_has_not_diverged(workdir: ConfigDir) -> None:
    workdir.write(PLAIN + '[instance]\nname = "a"')
    after = read(workdir, PLAIN, replaced_digest="the previous contents").rollout
    assert after is not None
    assert not after.edited_since


def test_stored_rollout_file(workdir: ConfigDir) -> None:
    stored = rolled(ROLLED, "0123")
    workdir.write(OWN_FILE)
    assert read_stored_rollout(str(workdir.path)) is None
    (workdir.path / "rollout.toml").write_bytes(stored.to_bytes())
    assert read_stored_rollout(str(workdir.path)) == stored
    assert "${WHERE}" in (workdir.path / "rollout.toml").read_text()
    (workdir.path / "rollout.toml").write_text(ROLLED)
    with pytest.raises(ConfigErrors, match="cannot read the rolled-out config"):
        read_stored_rollout(str(workdir.path))


def test_unreadable_stored_rollout_is_an_error(workdir: ConfigDir) -> None:
    (workdir.path / "rollout.toml").mkdir()
    with pytest.raises(ConfigErrors, match="cannot read the rolled-out config"):
        read_stored_rollout(str(workdir.path))


def test_stored_rollout_is_read_from_the_data_directory(workdir: ConfigDir) -> None:
    asked: list[str] = []
    for written, environ in (
        ('data_dir = "here"', {}),
        ("", {"STATE_DIRECTORY": "/var/lib/lb:/x"}),
        ("", {}),
    ):
        workdir.write(f"[instance]\n{written}\n{SMALLEST}")
        loaded = load("lb.toml", environ, rolled_out=asked.append)
        assert loaded.config.instance.data_dir == asked[-1]
    assert asked == [f"{workdir.path}/here", "/var/lib/lb", f"{workdir.path}/lb-data"]


@pytest.mark.parametrize(
    ("text", "left", "own"),
    [
        ("x = 1\n[instance]\nname = 'a'\n[route.x]\ny = 2", "x = 1\n\n\n[route.x]\ny = 2", ["instance"]),
        ("[[admin.tokens]]\nt = '''\n[x]\n'''\n[r]", "\n\n\n\n[r]", ["admin"]),
        ("instance.name = 'a' # why\nserial = 2", "\nserial = 2", ["instance"]),
        ("cluster = { secret = 'x' }\n[log]\n[log.x]\n", "\n\n\n", ["cluster", "log"]),
        ("'log' = {}", "", ["log"]),
        ("", "", []),
        ("# only words", "# only words", []),
        ("[instances]\nx = 'instance'", "[instances]\nx = 'instance'", []),
    ],
)
def test_instance_specific_settings_are_omitted(text: str, left: str, own: list[str]) -> None:
    assert strip_local_sections(text) == (left, own)


def test_file_and_its_includes_are_merged_into_one_text(workdir: ConfigDir) -> None:
    (workdir.path / "conf.d").mkdir()
    workdir.write('serial = 2\ninclude = [\n"conf.d/*.toml", "none/*"]\n[listener.web]\naddress = ":1"\n')
    workdir.write("# Ours\n[upstream.b]\nbackends = []", "conf.d/b.toml")
    workdir.write('[upstream.a]\nbackends = ["127.0.0.1:1"]', "conf.d/a.toml")
    text = inline_includes("lb.toml")
    assert text.startswith('serial = 2\n\n\n[listener.web]\naddress = ":1"\n\n# Included file: conf.d/a.toml')
    assert list(tomllib.loads(text)["upstream"]) == ["a", "b"]
    workdir.write("serial = 3\n[upstream.b]", "conf.d/b.toml")
    with pytest.raises(ValueError, match=r"b\.toml has keys before its first"):
        inline_includes("lb.toml")
    workdir.write('include = "lb.toml"')
    with pytest.raises(ValueError, match="includes itself"):
        inline_includes("lb.toml")
    workdir.write('include = "gone.toml"')
    with pytest.raises(FileNotFoundError):
        inline_includes("lb.toml")
    for text in ("x = ", "include = 3"):  # Validation later gives a better error message.
        workdir.write(text)
        assert inline_includes("lb.toml") == text


def test_which_settings_are_compared() -> None:
    one = {"upstream": {"a": 1}, "instance": {"name": "x"}}
    assert shared_sections_digest(one) == shared_sections_digest({"upstream": {"a": 1}, "log": {}})
    assert shared_sections_digest(one) != shared_sections_digest({"upstream": {"a": 2}})


# --- Information that a rollout must not expose ---

HEADERS = '[plugins]\nuse = { use = "headers", '
SECRET = "the-secret-of-the-group-0123"
USES = {
    "a body": '[route.a]\npath = "/"\nrespond = { status = 200, body = "${X}" }',
    "a redirect": '[route.a]\npath = "/"\nrespond = { status = 302, location = "/${X}" }',
    "a page of a plugin": '[plugins]\nuse = { use = "maintenance", body = "a ${X}" }',
    "several plugins": '[plugins]\nuse = ["request_id", { use = "maintenance", body = "${X}" }]',
    "a header": HEADERS + 'response = { set = { A = "${X}" } } }',
    "a header's name": HEADERS + 'response = { rename = { a = "${X}" } } }',
    "a realm": '[plugins]\nuse = { use = "basic_auth", file = "FILE", realm = "${X}" }',
    "a secret of its own": HEADERS + 'request = { set = { A = "${X}" } } }',
    "an error": '[plugins]\nuse = { use = "${X}" }',
    "another error": '[route.a]\npath = "/"\nupstream = "${X}"',
}


@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_rollout_cannot_expose_environment_variables(workdir: ConfigDir, use: str) -> None:
    """A user who may roll out could read them from a public listener or from the response."""
    workdir.write("", "users")
    use = use.replace("FILE", str(workdir.path / "users"))
    section = f'[cluster]\naddress = ":1"\nmembers = {{ a = "127.0.0.1:1" }}\nsecret = "{SECRET}"\n'
    workdir.write(OWN_FILE + section)
    rolled_out = rolled(f"{PLAIN}{use}\n")
    with pytest.raises(ConfigErrors) as raised:
        load("lb.toml", {**ENVIRON, "X": SECRET}, rolled_out=lambda _: rolled_out)

    assert SECRET not in str(raised.value)
    workdir.write(f"{OWN_FILE}{use.replace('[route.a]', '[route.b]')}\n")
    if "error" not in use and "upstream" not in use and 'use = "${X}"' not in use:
        assert load("lb.toml", {"X": "x"}).files, "an instance's own file may do all that"


@pytest.mark.parametrize("by", ["the file's mode", "a folder's"])
@pytest.mark.parametrize("plugin", [False, True])
def test_rollout_serves_only_world_readable_files(workdir: ConfigDir, by: str, plugin: bool) -> None:
    place = workdir.path / "pages"
    place.mkdir()
    page = place / "page.html"
    page.write_text("hello")
    for each in (page, *page.parents):
        if each.stat().st_mode & 0o005 != 0o005:
            each.chmod(each.stat().st_mode | 0o005)
    text = f'{PLAIN}[plugins]\nuse = {{ use = "maintenance", page = "{page}" }}\n'
    if not plugin:
        text = PLAIN.replace("[upstream", f'error_pages = {{ 503 = "{page}" }}\n[upstream', 1)
    workdir.write(OWN_FILE)
    assert read(workdir, text).files

    (page if by.endswith("mode") else place).chmod(0o700)
    with pytest.raises(ConfigErrors, match=r"page\.html: "):
        read(workdir, text)
    workdir.write(text)
    assert load("lb.toml", ENVIRON).files, "the instance's own file may name it"
