"""How the `lb` command finds the local admin socket, and when it does not use it."""

import json
import os
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from lb.cli.cluster import cluster_backup
from lb.cli.toolkit import admin_client, local_admin
from lb.cli.toolkit.admin_address import AdminEndpoint, find_admin_endpoint
from lb.storage.data_dir import lock_data_dir
from lb.support.local_socket import DESCRIPTION_FILE, SOCKET_FILE, network_namespace, short_socket_path

ADDRESS = "127.0.0.1:9900"
OTHER_USER = 4242
Offer = Callable[..., None]

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")


@pytest.fixture
def offer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Offer]:
    """Provide a function that creates a socket and its description in a directory, as an instance does."""
    monkeypatch.setattr(local_admin, "SERVICE_DATA_DIR", str(tmp_path / "service"))
    monkeypatch.setattr(local_admin, "TEMPORARY_DATA_DIRS", (f"{tmp_path}/lb-run-*/state",))
    monkeypatch.delenv("STATE_DIRECTORY", raising=False)

    def create(directory: str, *, user: int = os.geteuid(), listens: bool = True, **fields: object) -> None:
        path = tmp_path / directory
        path.mkdir(0o755, parents=True, exist_ok=True)
        description = {"config": "/other.toml", "address": ADDRESS, "network": network_namespace()}
        (path / DESCRIPTION_FILE).write_text(json.dumps(description | fields))
        lock_data_dir(path).release()
        sock = stack.enter_context(socket.socket(socket.AF_UNIX))
        with short_socket_path(str(path / SOCKET_FILE)) as name:
            sock.bind(name)
        os.chown(path / SOCKET_FILE, user, -1)
        own = os.geteuid()
        os.seteuid(user)
        try:
            if listens:
                sock.listen()
        finally:
            os.seteuid(own)

    with ExitStack() as stack:
        yield create


def connects(config: str | None) -> bool:
    """Whether the socket is used with this text in ./lb.toml, or without a file."""
    if config is not None:
        Path("lb.toml").write_text(config)
    endpoint = AdminEndpoint() if config is None else find_admin_endpoint("lb.toml")
    assert endpoint is not None
    sock = local_admin.connect_local_admin(endpoint, 30.0)
    if sock is not None:
        sock.close()
    return sock is not None


@pytest.mark.parametrize(
    ("directory", "config"),
    [
        ("lb-data", ""),
        ("here", '[instance]\ndata_dir = "here"'),
        ("here", '[instance]\ndata_dir = "${UNSET:-here}"\n[invalid'),
        ("here", 'include = "included.toml"'),
        ("x" * 200, f'instance.data_dir = "{"x" * 200}"'),
        ("service", ""),
        ("service", None),
        ("lb-run-a/state", None),
    ],
    ids=range(8),
)
def test_socket_is_found(offer: Offer, directory: str, config: str | None) -> None:
    Path("included.toml").write_text('instance.data_dir = "here"')
    assert not connects(config)
    offer(directory)
    assert connects(config)


def test_stale_socket_is_passed_over(offer: Offer) -> None:
    offer("lb-data", listens=False)
    assert not connects("")
    offer("service")
    assert connects("")


def test_socket_of_another_instance_is_not_used(offer: Offer) -> None:
    offer("lb-data", address="127.0.0.1:9901")
    offer("service", network=1)
    assert not connects("")
    assert connects('admin.address = "127.0.0.1:9901"')


def test_file_selects_its_instance_unless_the_environment_selects_another(
    offer: Offer, tmp_path: Path
) -> None:
    offer("service", config=str(tmp_path / "lb.toml"))
    assert connects('admin.address = "127.0.0.1:9901"')  # The edit waits for a restart.
    assert not connects('admin.address = "127.0.0.1:${UNSET:-9901}"')


@needs_root
@pytest.mark.parametrize(
    ("owner", "listener", "is_trusted"),
    [(OTHER_USER, OTHER_USER, True), (local_admin.NOBODY, 62000, True), (OTHER_USER, 62000, False)],
)
def test_root_trusts_the_user_to_whom_it_gave_the_data_directory(
    offer: Offer, owner: int, listener: int, is_trusted: bool
) -> None:
    Path("lib").mkdir(0o755)
    offer("lib/lb", user=listener)
    for path in ("lib/lb", f"lib/lb/{SOCKET_FILE}"):
        os.chown(path, owner, -1)
    assert connects('instance.data_dir = "lib/lb"') is is_trusted


@needs_root
@pytest.mark.parametrize("planted", ["socket", "directory", "link"])
def test_planted_socket_is_not_used(offer: Offer, planted: str, capsys: pytest.CaptureFixture[str]) -> None:
    Path("shared").mkdir()
    Path("shared").chmod(0o1777)
    if planted == "link":
        offer("elsewhere")
        Path("shared/data").symlink_to("../elsewhere")
    else:
        offer("shared/data", user=OTHER_USER)
    if planted != "socket":
        os.lchown("shared/data", OTHER_USER, -1)

    assert not connects('instance.data_dir = "shared/data"')
    assert "another user could have put it there" in capsys.readouterr().err


@needs_root
def test_guessed_directory_of_another_user_is_not_used(offer: Offer) -> None:
    offer("lb-data", user=OTHER_USER)
    os.chown("lb-data", OTHER_USER, -1)
    assert not connects(None)


@pytest.mark.parametrize(
    ("address", "local"), [(ADDRESS, None), (ADDRESS, AdminEndpoint()), ("unix:/run/admin.sock", None)]
)
@pytest.mark.usefixtures("offer")
def test_restore_sends_private_keys_to_no_other_address(
    address: str,
    local: AdminEndpoint | None,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    client = admin_client.AdminClient(address, local=local)
    monkeypatch.setattr(cluster_backup, "resolve_admin_client", lambda: client)
    monkeypatch.setattr(admin_client, "_connect", lambda *_: pytest.fail("the keys would be sent"))

    assert cluster_backup._select_certificates({"acme/account.secret": "0" * 64}) == []
    assert "certificates are not restored" in capsys.readouterr().err
