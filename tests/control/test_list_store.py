"""When the controller applies a changed file of addresses."""

import asyncio
import errno
import os
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

import pytest

from lb.config.files.list_files import ListFile
from lb.config.load import ConfigErrors, load
from lb.config.sections.schema import Config
from lb.control.reload.list_store import UNSTABLE_POLLS_MAX, ListStore
from lb.errors import OperatorError
from lb.net.address_lists import AddressLists
from lb.net.packed_networks import FILE_BYTES_MAX
from lb.storage.atomic_file import AtomicFileIo


def config_naming(directory: Path, name: str) -> Config:
    (directory / name).write_text("192.0.2.1\n")
    path = directory / "lb.toml"
    path.write_text(
        f'[instance]\ndata_dir = "state"\n[listener.web]\naddress = ":80"\nupstream = "app"\n'
        f'trusted_proxies_file = "{name}"\n[upstream.app]\nbackends = "10.0.0.1:80"\n'
    )
    return load(str(path), {}).config


def test_a_file_that_is_still_being_written_is_not_applied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, file = config_naming(tmp_path, "cdn.txt"), tmp_path / "cdn.txt"
    applied: list[tuple[str, ...]] = []
    store = ListStore(lambda: applied.append(store.proxies[str(file)]), 0)
    versions = ["198.51.100.1\n198.51.100.20", "198.51.100.1\n198.51.100.200\n"]

    async def write_more(_: float) -> None:
        if versions:
            file.write_text(versions.pop(0))

    async def scenario() -> None:
        await store.preload(config)
        store.activate(config)
        file.write_text("198.51.100.1\n")
        monkeypatch.setattr(asyncio, "sleep", write_more)
        for _ in range(4):
            await store.poll()

    asyncio.run(scenario())

    assert applied == [("198.51.100.1/32", "198.51.100.200/32")]


def test_a_failed_reload_can_return_to_the_previous_lists(tmp_path: Path) -> None:
    first, second, third = (config_naming(tmp_path, name) for name in "abc")
    store = ListStore(lambda: None, 0)

    async def scenario() -> None:
        for config in (first, second, third):
            await store.preload(config)
            store.activate(config)
        store.activate(second)

    asyncio.run(scenario())

    assert list(store.proxies) == [str(tmp_path / "b")]
    assert len(list((tmp_path / "state/trusted-proxies").iterdir())) == 2


class Instance:
    """A store for a list of `ip_filter`, and the view of one worker. A new object is like a restart."""

    def __init__(self, file: Path, setting: str = "deny_file") -> None:
        path = file.with_name("lb.toml")
        path.write_text(
            '[instance]\ndata_dir = "state"\n'
            '[site.a]\nhost = "a.test"\ntls = false\nbackends = "10.0.0.1:80"\n'
            f'plugins = {{ use = "ip_filter", {setting} = "{file.name}" }}\n'
        )
        self.loaded, self.worker = load(str(path), {}, at_start=True), AddressLists()
        self.store: ListStore = ListStore(lambda: self.worker.update(self.store.copies), 0)
        asyncio.run(self.store.preload(self.loaded.config))
        self.store.activate(self.loaded.config)
        self.worker.update(self.store.copies)
        self.copy = Path(self.store.copies[0][2])

    def poll(self) -> tuple[list[int], str]:
        """Return which of 0.0.0.1 to 0.0.0.9 the worker lists after a poll, and the text of the alarm."""
        asyncio.run(self.store.poll())
        [each] = self.worker.lists.values()
        assert each.networks is not None
        return list(filter(each.networks.has, range(10))), self.store.statuses[0]["problem"]


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "deny.txt").write_text("0.0.0.1\n")
    return tmp_path / "deny.txt"


def make_huge(file: Path) -> None:
    file.touch()
    os.truncate(file, FILE_BYTES_MAX + 1)


@pytest.mark.parametrize(
    ("create", "problem"),
    [
        (Path.touch, "the file is empty"),
        (lambda _: None, "No such file"),
        (lambda file: file.symlink_to(file), "symbolic links"),
        (os.mkfifo, "not a regular file"),
        (make_huge, "larger than 64 MiB"),
        (lambda file: file.write_text("<html>"), "line 1 is not"),
        (lambda file: file.write_text("0.0.0.2\n::/0"), "line 2 would match every client"),
        (lambda file: file.write_text("0.0.0.2\n" * 10_000 + "<html>"), "line 10001 is not"),
    ],
)
def test_a_bad_file_never_changes_the_list(
    file: Path, create: Callable[[Path], object], problem: str
) -> None:
    running = Instance(file)
    file.unlink()
    create(file)

    restarted = Instance(file)
    assert any(problem in each for each in restarted.loaded.warnings)
    for denied, alarm in (running.poll(), restarted.poll()):
        assert denied == [1]
        assert problem in alarm
        assert "html" not in alarm

    running.copy.unlink()
    assert "no copy for a restart" in running.poll()[1]
    with pytest.raises(ConfigErrors, match=problem):
        Instance(file)

    file.unlink(missing_ok=True)
    file.write_text("0.0.0.3")
    assert running.poll() == ([3], "")


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_damaged_copy_is_rebuilt(file: Path, is_restarted: bool) -> None:
    instance = Instance(file)
    intact = instance.copy.read_bytes()
    instance.copy.unlink()
    instance.copy.write_bytes(intact[:-1])

    assert (Instance(file) if is_restarted else instance).poll() == ([1], "")
    assert instance.copy.read_bytes() == intact


def test_a_full_disk_keeps_the_list_and_fails_a_reload_that_adds_one(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    instance, other = Instance(file), file.with_name("other.txt")
    for each in (file, other):
        each.write_text("0.0.0.2")
    with monkeypatch.context() as patch:
        patch.setattr(AtomicFileIo, "sync", fail)
        denied, alarm = instance.poll()
        path = file.with_name("lb.toml")
        path.write_text(path.read_text().replace(file.name, other.name))
        with pytest.raises(OperatorError, match=r"other\.txt.*No space"):
            asyncio.run(instance.store.preload(load(str(path), {}).config))

    assert denied == [1]
    assert "No space left on device" in alarm
    assert instance.poll() == ([2], "")


def test_a_file_that_keeps_growing_raises_the_alarm(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def write_more(_: float) -> None:
        await asyncio.to_thread(lambda: file.write_text(file.read_text() + "0.0.0.2\n"))

    instance = Instance(file)
    file.write_text("")
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "sleep", write_more)
        for _ in range(UNSTABLE_POLLS_MAX):
            assert instance.poll() == ([1], "")
        assert "still being written" in instance.poll()[1]

    assert instance.poll() == ([2], "")


def test_a_worker_retries_a_copy_that_it_could_not_open(file: Path) -> None:
    instance, worker = Instance(file), AddressLists()
    hidden = instance.copy.rename(file.with_name("hidden"))
    worker.update(instance.store.copies)
    assert [each.networks for each in worker.lists.values()] == [None]

    hidden.rename(instance.copy)
    worker.retry()

    assert all(each.networks and each.networks.has(1) for each in worker.lists.values())


def test_a_reload_that_changes_the_data_directory_keeps_the_copies_in_the_running_one(file: Path) -> None:
    instance, path = Instance(file), file.with_name("lb.toml")
    file.with_name("other.txt").write_text("0.0.0.2")
    path.write_text(path.read_text().replace(file.name, "other.txt").replace('"state"', '"moved"'))

    asyncio.run(instance.store.preload(load(str(path), {}).config))

    assert len(list(instance.copy.parent.iterdir())) == 2
    assert not file.with_name("moved").exists()


def test_a_new_file_that_is_replaced_during_a_reload_is_read_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = (config_naming(tmp_path, name) for name in "ab")
    store = ListStore(lambda: None, 0)
    asyncio.run(store.preload(first))
    store.activate(first)

    def replace_and_read(file: ListFile, config: Config) -> bytes:
        monkeypatch.setattr(ListFile, "read", read)
        Path(file.path).write_text("198.51.100.1\n")
        return read(file, config)

    read = ListFile.read
    monkeypatch.setattr(ListFile, "read", replace_and_read)
    asyncio.run(store.preload(second))
    store.activate(second)

    assert store.proxies == {str(tmp_path / "b"): ("198.51.100.1/32",)}


@pytest.mark.parametrize("is_complete", [True, False])
def test_a_file_that_keeps_being_replaced_applies_unless_it_was_still_growing(
    file: Path, monkeypatch: pytest.MonkeyPatch, is_complete: bool
) -> None:
    numbers = iter(range(2, 10))

    def replace_file() -> None:
        if not is_complete:
            file.write_text(file.read_text() + "0.0.0.9\n")
        number, new = next(numbers), file.with_name("new")
        new.write_text(f"0.0.0.{number}\n" * number)
        new.replace(file)

    instance = Instance(file)
    replace_file()
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "sleep", lambda _: asyncio.to_thread(replace_file))
        denied = [instance.poll()[0] for _ in range(6)]

    assert denied == ([[1], [1], [4], [4], [4], [7]] if is_complete else [[1]] * 6)
    assert instance.poll() == ([8], "")


def test_the_alarm_about_an_emptied_file_says_how_to_empty_the_list(file: Path) -> None:
    instance = Instance(file)
    file.write_text("")
    assert "for an empty list, write only a # comment" in instance.poll()[1]

    file.write_text("#\n")

    assert instance.poll() == ([], "")


def test_a_slow_download_that_fails_and_is_deleted_does_not_apply(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    instance = Instance(file)
    file.write_text("0.0.0.2\n")
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "sleep", lambda _: asyncio.to_thread(file.write_text, file.read_text() * 2))
        assert [instance.poll()[0] for _ in range(3)] == [[1]] * 3

        patch.setattr(asyncio, "sleep", lambda _: asyncio.to_thread(file.unlink))
        assert instance.poll()[0] == [1]


@pytest.mark.parametrize(
    ("before", "after", "listed", "problem"),
    [
        ("0.0.0.1\n0.0.0.2\n", "0.0.0.1", [1], ""),
        ("0.0.0.1\r\n0.0.0.2\r\n0.0.0.3 # Ann\r\n", "\ufeff0.0.0.1\r\n0.0.0.3", [1, 3], ""),
        ("0.0.0.0/29\n0.0.0.5\n", "0.0.0.5", [5], ""),
        ("0.0.0.1\n0.0.0.2\n", "0.0.0.1\n# 0.0.0.2", [1], ""),
        ("0.0.0.1\n0.0.0.2\n0.0.0.57\n", "0.0.0.1\n0.0.0.5", [1], "admits nobody"),
        ("0.0.0.0/29\n0.0.0.57\n", "0.0.0.5", [], "admits nobody"),
        ("0.0.0.1\n", "<html>Not Found</html>", [1], "last valid list"),
        ("0.0.0.1\n0.0.0.2\n", "typo\n0.0.0.1", [1, 2], "last valid list"),
    ],
)
def test_an_allow_file_without_a_final_line_break_revokes_access_but_admits_no_stranger(
    file: Path, before: str, after: str, listed: list[int], problem: str
) -> None:
    file.write_text(before)
    running = Instance(file, "allow_file")
    file.write_text(after)

    for found, alarm in (running.poll(), Instance(file, "allow_file").poll()):
        assert found == listed
        assert problem in alarm
        assert bool(alarm) == bool(problem)
    with pytest.raises(ConfigErrors) if problem else nullcontext():
        load(str(file.with_name("lb.toml")), {})
