"""How the config watcher detects and classifies changes on disk."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import pytest

from lb.admin.middleware import wall_time
from lb.config.diagnostics import ConfigErrors, Problem
from lb.config.load import LoadedConfig, load
from lb.config.schema import Config
from lb.control.file_watcher import POLL_S, RETRY_POLLS, FileWatcher
from lb.errors import OperatorError


def loaded_of(path: Path, text: str) -> LoadedConfig:
    return LoadedConfig(Config(), (str(path),), sha256(text.encode()).hexdigest())


class Scene:
    """One file, its watcher, and the recorded notifications and actions."""

    def __init__(self, path: Path, interval: float = POLL_S) -> None:
        self.path = path
        self.validations = 0
        self.stands_still = False
        self.lacks = ""
        self.port_in_use = False
        self.told: list[str] = []
        self.watcher = FileWatcher(self.validate, self.on_change, wall_time, interval)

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
        self.told.append(self.watcher.on_disk)
        if self.port_in_use:
            raise OperatorError("127.0.0.1:80 is in use")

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
def scene(tmp_path: Path) -> Scene:
    path = tmp_path / "lb.toml"
    path.write_text("one")
    scene = Scene(path)
    scene.follow()
    return scene


async def test_unchanged_files_are_validated_once(scene: Scene) -> None:
    for _ in range(3):
        assert await scene.rest() == "same"
    assert scene.validations == 1
    assert scene.told == []


async def test_only_a_new_name_in_the_directory_causes_a_parse(scene: Scene) -> None:
    certificate, draft = scene.path.with_name("site.pem"), scene.path.with_name("draft")
    await scene.rest()
    certificate.write_text("first")
    os.utime(scene.path.parent, (1, 1))  # The clock of file timestamps may not have advanced.
    await scene.rest()
    assert scene.validations == 2

    draft.write_text("renewed")
    draft.replace(certificate)
    await scene.rest()
    assert scene.validations == 2


async def test_applied_config_is_not_validated_again(scene: Scene) -> None:
    scene.path.write_text("two!")
    read = await scene.watcher.read_config()
    scene.watcher.set_active_config(read)
    assert await scene.rest() == "same"
    assert scene.validations == 1

    read = await scene.watcher.read_config()
    scene.path.write_text("three")
    scene.watcher.set_active_config(read)
    assert await scene.rest() == "changed"


async def test_config_read_but_not_applied_counts_as_changed(scene: Scene) -> None:
    scene.path.write_text("two!")
    await scene.watcher.read_config()
    scene.follow_text("one")
    assert await scene.rest() == "changed"


async def test_changed_file_is_reported_once(scene: Scene) -> None:
    scene.path.write_text("two!")
    assert await scene.rest() == "changed"
    assert await scene.rest() == "changed"
    assert scene.told == ["changed"]


async def test_undone_config_shows_as_changed_but_is_not_reapplied(scene: Scene) -> None:
    scene.path.write_text("a mistake")
    read = await scene.watcher.read_config()
    scene.watcher.set_active_config(loaded_of(scene.path, "one"), undone=read.digest)
    assert await scene.rest() == "changed"
    assert scene.told == []
    scene.path.write_text("the cure")
    assert await scene.rest() == "changed"
    assert scene.told == ["changed"]


async def test_a_file_still_being_written_is_left_alone(scene: Scene) -> None:
    await scene.rest()
    for length in range(2, 6):
        scene.path.write_text("x" * length)
        await scene.watcher.poll()
    assert scene.validations == 1
    assert await scene.rest() == "changed"


async def test_invalid_file_reports_the_reason(scene: Scene) -> None:
    scene.path.write_text("wrong")
    assert await scene.rest() == "invalid: lb.toml: this is wrong"
    scene.path.write_text("one")
    assert await scene.rest() == "same"


async def test_certificate_added_later_makes_the_config_valid(scene: Scene) -> None:
    """Otherwise the "invalid" state and its alert persist until the config is touched."""
    scene.lacks = "example.pem"
    scene.path.write_text("two!")
    assert await scene.rest() == "invalid: lb.toml: example.pem: no such file"
    scene.lacks = ""
    for _ in range(RETRY_POLLS):
        await scene.watcher.poll()
    assert scene.watcher.on_disk == "changed"
    assert scene.validations == 2


async def test_machine_pause_does_not_affect_the_file_state(scene: Scene) -> None:
    scene.path.write_text("two!")
    scene.stands_still = True
    assert await scene.rest() == "unknown: lb.toml was not parsed within 30 s"
    scene.stands_still = False
    for _ in range(RETRY_POLLS):
        await scene.watcher.poll()
    assert scene.watcher.on_disk == "changed"
    assert scene.validations == 2
    assert scene.told == ["changed"]


async def test_config_that_failed_to_apply_is_retried(scene: Scene) -> None:
    scene.path.write_text("two!")
    scene.port_in_use = True
    assert await scene.rest() == "changed"
    scene.port_in_use = False
    for _ in range(3 * RETRY_POLLS):
        await scene.watcher.poll()
    assert scene.told == ["changed", "changed"]


async def test_a_rename_over_the_file_is_seen(scene: Scene) -> None:
    await scene.rest()
    spare = scene.path.with_suffix(".new")
    spare.write_text("two")
    times = scene.path.stat()
    os.utime(spare, ns=(times.st_atime_ns, times.st_mtime_ns))
    spare.replace(scene.path)
    assert await scene.rest() == "changed"


async def test_changed_token_is_a_config_change(tmp_path: Path) -> None:
    """Otherwise the old token stays valid until the config is touched."""
    path, token = tmp_path / "lb.toml", tmp_path / "secrets" / "ops.token"
    token.parent.mkdir()
    token.write_text("a" * 32)
    path.write_text(
        '[admin]\ntokens = { name = "ops", role = "admin", token_file = "secrets/ops.token" }\n'
        '[listener.web]\naddress = ":80"\n'
    )
    scene = Scene(path)
    scene.read = lambda: load(str(path), {})  # type: ignore[method-assign]
    scene.follow()
    assert await scene.rest() == "same"
    assert scene.validations == 1
    (token.parent / "another.token").write_text("b" * 32)
    assert await scene.rest() == "same"
    assert scene.validations == 1, "that directory is not watched"
    token.write_text("c" * 32)
    assert await scene.rest() == "changed"
    assert scene.told == ["changed"]


async def test_an_upgrade_alone_changes_no_config(tmp_path: Path) -> None:
    """In 1.0.0rc1 the config digest did not include secrets."""
    path = tmp_path / "lb.toml"
    (tmp_path / "ops.token").write_text("a" * 32)
    path.write_text(
        '[admin]\ntokens = { name = "ops", role = "admin", token_file = "ops.token" }\n'
        '[listener.web]\naddress = ":80"\n'
    )
    scene = Scene(path)
    scene.read = lambda: load(str(path), {})  # type: ignore[method-assign]
    loaded = scene.read()
    before = replace(loaded, digest=loaded.digest.partition(".")[0])
    scene.watcher.set_active_config(before)
    assert await scene.rest() == "same"

    path.write_text(path.read_text() + "# Another.\n")
    scene.watcher.set_active_config(before, undone=scene.read().digest.partition(".")[0])
    assert await scene.rest() == "changed"
    assert scene.told == [], "this version was rolled back"


async def test_a_swapped_symlink_is_seen(tmp_path: Path) -> None:
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "lb.toml").write_text(name)
    (tmp_path / "..data").symlink_to("first")
    (tmp_path / "lb.toml").symlink_to("..data/lb.toml")
    scene = Scene(tmp_path / "lb.toml")
    scene.follow()
    assert await scene.rest() == "same"
    (tmp_path / "..new").symlink_to("second")
    (tmp_path / "..new").replace(tmp_path / "..data")
    assert await scene.rest() == "changed"


async def test_the_same_text_written_again_is_no_change(scene: Scene) -> None:
    await scene.rest()
    scene.path.unlink()
    scene.path.write_text("one")
    assert await scene.rest() == "same"
    assert scene.told == []


async def test_reloaded_file_counts_as_unchanged(scene: Scene) -> None:
    scene.path.write_text("two")
    assert await scene.rest() == "changed"
    scene.follow()
    assert scene.watcher.on_disk == "same"
    assert await scene.rest() == "same"


async def test_change_between_reading_and_watching_is_detected(scene: Scene) -> None:
    read = scene.read()
    scene.path.write_text("two")
    scene.watcher.set_active_config(read)
    assert await scene.rest() == "changed"


async def test_deleted_file_is_validated(scene: Scene) -> None:
    async def gone() -> LoadedConfig:
        raise ConfigErrors([Problem("lb.toml", 0, 0, "no such file")])

    scene.watcher = FileWatcher(gone, scene.on_change, wall_time)
    scene.follow()
    scene.path.unlink()
    assert await scene.rest() == "invalid: lb.toml: no such file"


async def test_a_file_that_is_being_written_is_waited_for(tmp_path: Path) -> None:
    path = tmp_path / "lb.toml"
    path.write_text("0")
    scene = Scene(path, interval=0.5)
    scene.follow()
    resting = asyncio.create_task(scene.watcher.wait_until_stable())
    for piece in range(1, 8):
        if (await asyncio.wait({resting}, timeout=0.1))[0]:
            break  # If the machine paused, the writer paused too.
        path.write_text(str(piece))
    await resting
    assert wall_time() - path.stat().st_ctime > 0.49
    took = []
    for _ in range(5):
        again = asyncio.get_running_loop().time()
        await scene.watcher.wait_until_stable()
        took.append(asyncio.get_running_loop().time() - again)
    assert min(took) < 0.5, "it rests already"
