"""How the config watcher detects and classifies changes on disk."""

import asyncio
import os
from hashlib import sha256
from pathlib import Path

import pytest

from lb.config.load import LoadedConfig, load
from lb.config.sections.schema import Config
from lb.config.source.diagnostics import ConfigErrors, Problem
from lb.control.parsing.parser_process import loaded_config_from_dict, loaded_config_to_dict
from lb.control.reload.file_watcher import POLL_S, RETRY_POLLS, FileWatcher
from lb.errors import OperatorError
from lb.support.wall_clock import wall_time


def loaded_of(path: Path, text: str) -> LoadedConfig:
    return LoadedConfig(Config(), (str(path),), sha256(text.encode()).hexdigest())


class WatchedFile:
    """One file, its watcher, and the recorded notifications and actions."""

    def __init__(self, path: Path, interval: float = POLL_S) -> None:
        self.path = path
        self.validations = 0
        self.stands_still = False
        self.lacks = ""
        self.port_in_use = False
        self.notifications: list[str] = []
        self.reloading = asyncio.Lock()
        self.awaits_reload = asyncio.Event()
        self.watcher = FileWatcher(self.validate, self.on_change, self.wait_for_reloads, wall_time, interval)

    def read(self) -> LoadedConfig:
        text = self.path.read_text()
        if "wrong" in text:
            raise ConfigErrors([Problem(self.path.name, 0, 0, "this is wrong")])
        return loaded_of(self.path, text)

    async def validate(self) -> LoadedConfig:
        self.validations += 1
        if self.stands_still:
            raise OperatorError("lb.toml was not parsed within 30 s")
        if self.lacks:
            raise ConfigErrors([Problem("lb.toml", 0, 0, f"{self.lacks}: no such file")])
        return self.read()

    async def on_change(self) -> None:
        self.notifications.append(self.watcher.on_disk)
        if self.port_in_use:
            raise OperatorError("127.0.0.1:80 is in use")

    async def wait_for_reloads(self) -> None:
        self.awaits_reload.set()
        async with self.reloading:
            pass

    def follow(self) -> None:
        self.watcher.set_active_config(self.read())

    def follow_text(self, text: str) -> None:
        self.watcher.set_active_config(loaded_of(self.path, text))

    async def rest(self) -> str:
        """Poll until stable: once to see the change, and once to see that it has settled."""
        await self.watcher.poll()
        await self.watcher.poll()
        return self.watcher.on_disk


@pytest.fixture
def watched_file(tmp_path: Path) -> WatchedFile:
    path = tmp_path / "lb.toml"
    path.write_text("one")
    watched_file = WatchedFile(path)
    watched_file.follow()
    return watched_file


async def test_unchanged_files_are_validated_once(watched_file: WatchedFile) -> None:
    for _ in range(3):
        assert await watched_file.rest() == "same"
    assert watched_file.validations == 1
    assert watched_file.notifications == []


async def test_only_a_new_name_in_the_directory_causes_a_parse(watched_file: WatchedFile) -> None:
    certificate, draft = watched_file.path.with_name("site.pem"), watched_file.path.with_name("draft")
    await watched_file.rest()
    certificate.write_text("first")
    os.utime(watched_file.path.parent, (1, 1))  # The clock of file timestamps may not have advanced.
    await watched_file.rest()
    assert watched_file.validations == 2

    draft.write_text("renewed")
    draft.replace(certificate)
    await watched_file.rest()
    assert watched_file.validations == 2


@pytest.mark.parametrize(
    ("activates", "on_disk", "validations"), [(True, "same", 1), (False, "changed", 2)], ids=["ok", "dry-run"]
)
async def test_poll_during_a_reload_parses_only_if_the_reload_does_not_activate_the_files(
    watched_file: WatchedFile, activates: bool, on_disk: str, validations: int
) -> None:
    watched_file.path.write_text("two!")
    async with watched_file.reloading:
        read = await watched_file.watcher.read_config()
        polls = asyncio.create_task(watched_file.rest())
        await asyncio.wait_for(watched_file.awaits_reload.wait(), 30)
        if activates:
            watched_file.watcher.set_active_config(read)

    assert (await polls, watched_file.validations) == (on_disk, validations)
    assert watched_file.notifications == ([] if activates else ["changed"])


async def test_applied_config_is_not_validated_again(watched_file: WatchedFile) -> None:
    watched_file.path.write_text("two!")
    read = await watched_file.watcher.read_config()
    watched_file.watcher.set_active_config(read)
    assert await watched_file.rest() == "same"
    assert watched_file.validations == 1

    read = await watched_file.watcher.read_config()
    watched_file.path.write_text("three")
    watched_file.watcher.set_active_config(read)
    assert await watched_file.rest() == "changed"


async def test_config_read_but_not_applied_counts_as_changed(watched_file: WatchedFile) -> None:
    watched_file.path.write_text("two!")
    await watched_file.watcher.read_config()
    watched_file.follow_text("one")
    assert await watched_file.rest() == "changed"


async def test_changed_file_is_reported_once(
    watched_file: WatchedFile, caplog: pytest.LogCaptureFixture
) -> None:
    watched_file.path.write_text("two!")
    assert await watched_file.rest() == "changed"
    assert await watched_file.rest() == "changed"
    assert caplog.text.count("differs from the running config until a reload") == 1
    assert watched_file.notifications == ["changed"]


async def test_undone_config_shows_as_changed_but_is_not_reapplied(watched_file: WatchedFile) -> None:
    watched_file.path.write_text("a mistake")
    read = await watched_file.watcher.read_config()
    watched_file.watcher.set_active_config(
        loaded_of(watched_file.path, "one"), rolled_back_digest=read.digest
    )
    assert await watched_file.rest() == "changed"
    assert watched_file.notifications == []
    watched_file.path.write_text("the cure")
    assert await watched_file.rest() == "changed"
    assert watched_file.notifications == ["changed"]


async def test_a_file_still_being_written_is_left_alone(watched_file: WatchedFile) -> None:
    await watched_file.rest()
    for length in range(2, 6):
        watched_file.path.write_text("x" * length)
        await watched_file.watcher.poll()
    assert watched_file.validations == 1
    assert await watched_file.rest() == "changed"


async def test_invalid_file_reports_the_reason(watched_file: WatchedFile) -> None:
    watched_file.path.write_text("wrong")
    assert await watched_file.rest() == "invalid: lb.toml: this is wrong"
    watched_file.path.write_text("one")
    assert await watched_file.rest() == "same"


async def test_certificate_added_later_makes_the_config_valid(watched_file: WatchedFile) -> None:
    """Otherwise the "invalid" state and its alert persist until the config is touched."""
    watched_file.lacks = "example.pem"
    watched_file.path.write_text("two!")
    assert await watched_file.rest() == "invalid: lb.toml: example.pem: no such file"
    watched_file.lacks = ""
    for _ in range(RETRY_POLLS):
        await watched_file.watcher.poll()
    assert watched_file.watcher.on_disk == "changed"
    assert watched_file.validations == 2


async def test_machine_pause_does_not_affect_the_file_state(watched_file: WatchedFile) -> None:
    watched_file.path.write_text("two!")
    watched_file.stands_still = True
    assert await watched_file.rest() == "unknown: lb.toml was not parsed within 30 s"
    watched_file.stands_still = False
    for _ in range(RETRY_POLLS):
        await watched_file.watcher.poll()
    assert watched_file.watcher.on_disk == "changed"
    assert watched_file.validations == 2
    assert watched_file.notifications == ["changed"]


async def test_config_that_failed_to_apply_is_retried(watched_file: WatchedFile) -> None:
    watched_file.path.write_text("two!")
    watched_file.port_in_use = True
    assert await watched_file.rest() == "changed"
    watched_file.port_in_use = False
    for _ in range(3 * RETRY_POLLS):
        await watched_file.watcher.poll()
    assert watched_file.notifications == ["changed", "changed"]


async def test_a_rename_over_the_file_is_seen(watched_file: WatchedFile) -> None:
    await watched_file.rest()
    spare = watched_file.path.with_suffix(".new")
    spare.write_text("two")
    times = watched_file.path.stat()
    os.utime(spare, ns=(times.st_atime_ns, times.st_mtime_ns))
    spare.replace(watched_file.path)
    assert await watched_file.rest() == "changed"


async def test_changed_token_is_a_config_change(tmp_path: Path) -> None:
    """Otherwise the old token stays valid until the config is touched."""
    path, token = tmp_path / "lb.toml", tmp_path / "secrets" / "ops.token"
    token.parent.mkdir()
    token.write_text("a" * 32)
    path.write_text(
        '[admin]\ntokens = { name = "ops", role = "admin", token_file = "secrets/ops.token" }\n'
        '[listener.web]\naddress = ":80"\n'
    )
    watched_file = WatchedFile(path)
    watched_file.read = lambda: load(str(path), {})  # type: ignore[method-assign]
    watched_file.follow()
    assert await watched_file.rest() == "same"
    assert watched_file.validations == 1
    (token.parent / "another.token").write_text("b" * 32)
    assert await watched_file.rest() == "same"
    assert watched_file.validations == 1, "that directory is not watched"
    token.write_text("c" * 32)
    assert await watched_file.rest() == "changed"
    assert watched_file.notifications == ["changed"]


async def test_a_swapped_symlink_is_seen(tmp_path: Path) -> None:
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "lb.toml").write_text(name)
    (tmp_path / "..data").symlink_to("first")
    (tmp_path / "lb.toml").symlink_to("..data/lb.toml")
    watched_file = WatchedFile(tmp_path / "lb.toml")
    watched_file.follow()
    assert await watched_file.rest() == "same"
    (tmp_path / "..new").symlink_to("second")
    (tmp_path / "..new").replace(tmp_path / "..data")
    assert await watched_file.rest() == "changed"


async def test_the_same_text_written_again_is_no_change(watched_file: WatchedFile) -> None:
    await watched_file.rest()
    watched_file.path.unlink()
    watched_file.path.write_text("one")
    assert await watched_file.rest() == "same"
    assert watched_file.notifications == []


async def test_reloaded_file_counts_as_unchanged(watched_file: WatchedFile) -> None:
    watched_file.path.write_text("two")
    assert await watched_file.rest() == "changed"
    watched_file.follow()
    assert watched_file.watcher.on_disk == "same"
    assert await watched_file.rest() == "same"


async def test_change_between_reading_and_watching_is_detected(watched_file: WatchedFile) -> None:
    read = watched_file.read()
    watched_file.path.write_text("two")
    watched_file.watcher.set_active_config(read)
    assert await watched_file.rest() == "changed"


async def test_deleted_file_is_validated(watched_file: WatchedFile) -> None:
    async def gone() -> LoadedConfig:
        raise ConfigErrors([Problem("lb.toml", 0, 0, "no such file")])

    watched_file.watcher = FileWatcher(gone, watched_file.on_change, watched_file.wait_for_reloads, wall_time)
    watched_file.follow()
    watched_file.path.unlink()
    assert await watched_file.rest() == "invalid: lb.toml: no such file"


async def test_a_file_that_is_being_written_is_waited_for(tmp_path: Path) -> None:
    path = tmp_path / "lb.toml"
    path.write_text("0")
    watched_file = WatchedFile(path, interval=0.5)
    watched_file.follow()
    resting = asyncio.create_task(watched_file.watcher.wait_until_stable())
    for piece in range(1, 8):
        if (await asyncio.wait({resting}, timeout=0.1))[0]:
            break  # If the machine paused, the writer paused too.
        path.write_text(str(piece))
    await resting
    assert wall_time() - path.stat().st_ctime > 0.49
    took = []
    for _ in range(5):
        again = asyncio.get_running_loop().time()
        await watched_file.watcher.wait_until_stable()
        took.append(asyncio.get_running_loop().time() - again)
    assert min(took) < 0.5, "the file is already stable"


@pytest.mark.parametrize("directory_exists", [True, False])
@pytest.mark.parametrize("pattern", ["sites/shop/*.toml", "sites/*/*.toml", "sites/*/site.toml"])
async def test_first_file_in_an_include_directory_is_detected(
    tmp_path: Path, pattern: str, directory_exists: bool
) -> None:
    path, included = tmp_path / "lb.toml", tmp_path / "sites/shop/site.toml"
    path.write_text(f'include = "{pattern}"\n[listener.web]\naddress = ":80"\n')
    (included.parent if directory_exists else tmp_path / "sites").mkdir(parents=True)
    watched_file = WatchedFile(path)
    # The watcher receives the config from the parser process, so the patterns must survive that.
    watched_file.read = lambda: loaded_config_from_dict(loaded_config_to_dict(load(str(path), {})))  # type: ignore[method-assign]
    watched_file.follow()
    assert await watched_file.rest() == "same"

    included.parent.mkdir(exist_ok=True)
    included.write_text('[listener.shop]\naddress = ":81"\n')

    assert await watched_file.rest() == "changed"


@pytest.mark.parametrize("by_rename", [True, False])
@pytest.mark.parametrize(("first", "second"), [("changed", "invalid"), ("invalid", "changed")])
async def test_change_to_an_included_file_that_is_not_loaded_yet_is_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first: str, second: str, by_rename: bool
) -> None:
    texts = {"changed": '[listener.other]\naddress = ":81"\n', "invalid": "["}
    path, included = tmp_path / "lb.toml", tmp_path / "new.conf"
    path.write_text('include = "*.conf"\n[listener.web]\naddress = ":80"\n')
    watched_file = WatchedFile(path)
    monkeypatch.chdir(tmp_path)  # Errors then name the files by relative paths.
    watched_file.read = lambda: load(path.name, {})  # type: ignore[method-assign]
    watched_file.follow()
    included.write_text(texts[first])
    for _ in range(2):
        assert (await watched_file.rest()).startswith(first)
    validations = watched_file.validations
    await watched_file.rest()
    assert watched_file.validations == validations

    written = tmp_path / "draft" if by_rename else included
    written.write_text(texts[second])
    if by_rename:
        written.replace(included)
    assert (await watched_file.rest()).startswith(second)


async def test_keys_that_need_a_restart_follow_the_file(tmp_path: Path) -> None:
    path = tmp_path / "lb.toml"

    async def parse() -> LoadedConfig:
        return load(str(path), {})

    async def nothing() -> None:
        """Neither reload nor wait."""

    listener = '[listener.web]\naddress = "127.0.0.1:8080"\n'
    path.write_text(listener)
    watcher = FileWatcher(parse, nothing, nothing, wall_time)
    watcher.set_active_config(await parse())
    for text, keys in (('[admin]\naddress = "127.0.0.1:9911"', ["admin.address"]), ("", [])):
        path.write_text(listener + text)
        await watcher.poll()
        await watcher.poll()
        assert watcher.needs_restart == keys


@pytest.mark.parametrize("name", ["site.toml", "down.html"])
async def test_reload_waits_while_a_file_that_had_content_is_empty(tmp_path: Path, name: str) -> None:
    main, site, file = tmp_path / "lb.toml", tmp_path / "site.toml", tmp_path / name
    main.write_text('include = "s*.toml"\n[listener.web]\naddress = ":8080"\nerror_pages.502 = "down.html"\n')
    main.write_text(main.read_text() + "[route.a]\nrespond.status = 200")
    site.write_text('[route.b]\npath = "/b"\nrespond.status = 200')
    (tmp_path / "down.html").write_text("down")
    (tmp_path / "spare.toml").touch()  # It has always been empty.
    watched = WatchedFile(main)
    watched.read = lambda: load(str(main), {})
    watched.follow()
    content = file.read_text()

    file.write_text("\n")
    assert (await watched.rest(), watched.notifications) == ("changed", [])

    file.write_text(content + "\n")
    await watched.rest()
    site.unlink()
    await watched.rest()
    assert watched.notifications == ["changed", "changed"]
