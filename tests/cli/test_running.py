"""`lb run` without a file, and `lb demo`: the files that they make, and what the demo says."""

from __future__ import annotations

import fcntl
import os
import signal
import sys
from pathlib import Path

import pytest

from lb import cli
from lb.cli.demo import DemoInstance, free_ports, lb_command
from lb.cli.demo import config_text as demo_config
from lb.cli.running import config_text, run_without_file
from lb.cli.running_tls import secured
from lb.cli.toy import body_for
from lb.config.load import load
from lb.errors import StartError, UsageError


def test_run_without_a_file_is_a_file(tmp_path: Path) -> None:
    text = config_text((":8080",), ("127.0.0.1:9001", "b.example:80"), "127.0.0.1:9901")
    path = tmp_path / "made.toml"
    path.write_text(text.replace("{folder}", str(tmp_path)))

    config = load(str(path), {}).config

    assert config.listener["main"].address == [":8080"]
    backends = config.upstream["main"].backends
    assert backends is not None
    assert [backend.address for backend in backends] == ["127.0.0.1:9001", "b.example:80"]
    assert config.admin.address == "127.0.0.1:9901"
    assert config.node.data_dir == str(tmp_path / "state")
    with pytest.raises(UsageError):
        config_text((":8080",), ("a",), None)


def test_run_without_a_file_has_a_folder_that_nobody_empties(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """systemd-tmpfiles takes what is older than ten days from /tmp, but for what is locked."""
    seen = []

    def serve(path: str, **_: bool) -> int:
        seen.append(Path(path).parent)
        other = os.open(seen[0], os.O_RDONLY)
        with pytest.raises(BlockingIOError):
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.close(other)
        return 3

    monkeypatch.setattr("lb.supervisor.run", serve)
    assert run_without_file((":8080",), ("127.0.0.1:9001",), None) == 3
    assert not seen[0].exists()


def test_run_without_a_file_says_where_it_finds_no_place(monkeypatch: pytest.MonkeyPatch) -> None:
    """As in a container whose root may only be read."""
    monkeypatch.setattr("tempfile.tempdir", "/nowhere")
    with pytest.raises(StartError, match="cannot create a temporary data directory") as raised:
        run_without_file((":8080",), ("127.0.0.1:9001",), None)
    assert "TMPDIR" in raised.value.hint


@pytest.mark.parametrize("to", [(), ("127.0.0.1:9001",)])
def test_run_may_serve_a_folder(tmp_path: Path, to: tuple[str, ...]) -> None:
    text = config_text((":8080",), to, None, files=str(tmp_path))
    path = tmp_path / "made.toml"
    path.write_text(text.replace("{folder}", str(tmp_path)))

    route = load(str(path), {}).config.route["files"]

    assert (route.files, route.upstream) == (str(tmp_path), "main" if to else None)
    with pytest.raises(UsageError, match="not a directory"):
        config_text((":8080",), to, None, files=str(tmp_path / "none"))


def test_tls_without_a_file_listens_where_the_web_asks(tmp_path: Path) -> None:
    tls = secured(["www.a.org", "a.org"], (), None, None, {"STATE_DIRECTORY": str(tmp_path)})
    tls.prepare(tmp_path / "state")
    path = tmp_path / "made.toml"
    text = config_text((), ("127.0.0.1:9001",), None, tls)
    path.write_text(text.replace("{folder}", str(tmp_path)))

    loaded = load(str(path), {})

    assert loaded.warnings == ()
    listeners = loaded.config.listener
    assert {name: each.address for name, each in listeners.items()} == {
        "plain": [":80"],
        "main": [":443"],
    }
    assert [each.acme for each in listeners["main"].tls] == [["www.a.org", "a.org"]]
    assert (tmp_path / "state/acme").resolve() == tmp_path / "acme", "it outlives the run"


@pytest.mark.parametrize(
    "name",
    [
        *("localhost", "app.localhost", "a.test", "a.example", "a.invalid", "nas.local", "nas"),
        *("db.internal", "router.home.arpa", "192.0.2.1", "::1"),
    ],
)
def test_no_authority_is_asked_for_what_is_not_of_the_web(name: str) -> None:
    assert secured([name], (), None, None, {}).own == (name,)


def test_others_are_ordered_and_those_of_a_company_at_its_own_authority() -> None:
    for name in ("www.a.org", "test.a.org", "localhost.a.org", "xn--bcher-kva.example.com"):
        assert secured([name], (":1",), None, None, {}).ordered == (name,)
    for name, ordered in (("db.internal", True), ("localhost", False), ("192.0.2.1", False)):
        asked = secured([name], (), None, "https://ca.internal/dir", {})
        assert bool(asked.ordered) is ordered
    for wrong in ("*.a.org", "https://www.a.org/", "www.a.org:443", "a b", "bücher.de", ""):
        with pytest.raises(UsageError) as caught:
            secured([wrong], (), None, None, {})
        assert caught.value.hint
    with pytest.raises(UsageError, match="cannot combine"):
        secured(["www.a.org", "localhost"], (), None, None, {})


@pytest.mark.parametrize(
    ("path", "word"),
    [("", ".venv/bin/lb"), ("{bin}", "lb"), ("/usr/bin", ".venv/bin/lb")],
)
def test_the_demo_names_the_lb_that_it_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, word: str
) -> None:
    folder = tmp_path / ".venv" / "bin"
    folder.mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "executable", str(folder / "python"))
    monkeypatch.setenv("PATH", path.replace("{bin}", str(folder)))

    assert lb_command() == f"{folder / 'python'} -m lb.cli"
    (folder / "lb").touch(mode=0o755)
    assert lb_command() == word


def test_the_demo_s_file_is_good(tmp_path: Path) -> None:
    path, place = tmp_path / "demo.toml", DemoInstance("demo", 8080, 9900)
    path.write_text(demo_config(str(tmp_path), place, [place], {"a": 9001, "b": 9002, "c": 9003}))

    loaded = load(str(path), {})

    assert not loaded.warnings
    assert loaded.config.node.shutdown_delay == 0
    assert loaded.config.node.workers == 1  # So that a b c come in turn.


def test_free_ports_are_below_or_refused() -> None:
    ports = free_ports(20_000, 3, taken={20_001})

    assert len(set(ports)) == 3
    assert 20_001 not in ports
    with pytest.raises(StartError):
        free_ports(65_535, 3, taken=set())


@pytest.mark.parametrize(
    ("target", "body"),
    [
        (b"/", b"a\n"),
        (b"/x?y", b"a\n"),
        (b"/healthz", b"ok\n"),
        (b"/bytes/3", b"aaa"),
        (b"/bytes/x", b"a\n"),
    ],
)
def test_a_toy_answers_its_letter(target: bytes, body: bytes) -> None:
    assert body_for(target, b"a") == body


def test_it_learns_how_its_children_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where whoever starts it has SIGCHLD ignored, which programs inherit."""
    seen: list[object] = []
    monkeypatch.setattr(cli, "lb", lambda prog_name: seen.append(signal.getsignal(signal.SIGCHLD)))
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        cli.main()
    finally:
        signal.signal(signal.SIGCHLD, before)
    assert seen == [signal.SIG_DFL]
