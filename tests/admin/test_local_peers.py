"""Who may connect to the local admin socket."""

import errno
import os
import socket
from pathlib import Path

import pytest

from lb.admin.framework.local_peers import PeerRefusedError, admit_local_peer, check_peer
from lb.support.local_socket import Peer

OWN = 900


def refusal(uid: int, *lineage: str, is_cli: bool = False) -> str:
    try:
        check_peer(Peer(7, uid), OWN, [each.encode().split() for each in lineage], is_cli=is_cli)
    except PeerRefusedError as error:
        return str(error)
    return ""


@pytest.mark.parametrize(
    "lineage",
    [
        ["curl --unix-socket /var/lib/lb/local-admin.sock http://lb/v1/status", "bash", "sshd"],
        ["python3 -m lb.cli status"],
        ["python3 deploy.py", "python3 /usr/bin/lb lock run deploy -- python3 deploy.py"],
    ],
)
def test_programs_of_root_and_of_the_own_user_are_admitted(lineage: list[str]) -> None:
    assert (refusal(0, *lineage), refusal(OWN, *lineage)) == ("", "")


@pytest.mark.parametrize("is_cli", [False, True])
def test_other_users_are_refused(is_cli: bool) -> None:
    assert "user 901" in refusal(OWN + 1, "curl", is_cli=is_cli)


@pytest.mark.parametrize("uid", [0, OWN])
@pytest.mark.parametrize(
    "lineage",
    [
        ["python3 -m lb.proxy.worker --fd 5"],
        ["python3 -m lb.pr"],  # A forked process's title is no longer than the original command line.
        ["/usr/bin/python3 -m lb.control --config lb.toml"],
        ["/usr/bin/python3 -I /usr/bin/lb run -c lb.toml"],
        ["curl", "sh hook.sh", "python3 -m lb.cli run"],
    ],
)
def test_processes_of_any_instance_are_refused(uid: int, lineage: list[str]) -> None:
    assert "belongs to an instance" in refusal(uid, *lineage)


def test_hidden_process_is_admitted_only_if_it_is_the_lb_command() -> None:
    assert "is hidden" in refusal(0)
    assert refusal(0, is_cli=True) == ""


def test_closed_connection_is_refused_because_its_process_id_may_have_been_reused() -> None:
    accepted, client = socket.socketpair()
    with accepted, client:
        client.sendall(b"POST /v1/stop HTTP/1.0\r\n\r\n")
        client.shutdown(socket.SHUT_WR)
        assert admit_local_peer(accepted, "")

        client.close()
        with pytest.raises(PeerRefusedError, match="closed the connection"):
            admit_local_peer(accepted, "")


def test_process_is_refused_if_an_error_hides_its_ancestors(monkeypatch: pytest.MonkeyPatch) -> None:
    def read_bytes(path: Path) -> bytes:
        if path.name == "stat":
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return b"curl"

    accepted, client = socket.socketpair()
    with accepted, client, monkeypatch.context() as patched:
        patched.setattr(Path, "read_bytes", read_bytes)
        with pytest.raises(OSError, match="open files"):
            admit_local_peer(accepted, "")


def test_process_with_too_many_ancestors_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    accepted, client = socket.socketpair()
    with accepted, client, monkeypatch.context() as patched:
        patched.setattr(Path, "read_bytes", lambda _: b"7 (sh) S 7")  # It is its own parent.
        with pytest.raises(PeerRefusedError, match="too many ancestors"):
            admit_local_peer(accepted, "")
