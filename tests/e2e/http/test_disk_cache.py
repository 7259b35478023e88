"""The disk cache of a real instance, with killed processes, real file systems and real clients."""

import base64
import http.client
import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import bcrypt
import pytest

from e2e.conftest import Make
from harness.daemons.daemon import TOKEN, Daemon, HttpResponse, until
from harness.daemons.programs import lb
from harness.wire.cache import MINUTE, MediaScript, body_files
from harness.wire.proxy import Connection, Origin, response, response_script

MIB = 1024**2
PASSWORD_HASH = bcrypt.hashpw(b"pw", bcrypt.gensalt(4)).decode()
CONFIG = """
[cache]
disk = "%s"
[listener.web]
address = "127.0.0.1:{port}"
timeouts.stall = "5m"  # On a busy machine, a paused download must outlast an upgrade.
[upstream.app]
backends = ["%s"]
[route.all]
upstream = "app"
cache = true
"""


def create(daemon: Make, config: str, directory: Path) -> Daemon:
    return daemon(config, node=f'cache_dir = "{directory}"')


def is_hit(instance: Daemon, path: str = "/") -> bool:
    return "; hit;" in instance.ask(path).headers.get("cache-status", "")


@contextmanager
def paused_download(instance: Daemon, path: str) -> Iterator[http.client.HTTPResponse]:
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16384)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        sock.settimeout(30)
        sock.connect(("127.0.0.1", instance.port))
        sock.sendall(f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{instance.port}\r\n\r\n".encode())
        with http.client.HTTPResponse(sock) as reply:
            reply.begin()
            yield reply


def test_files_outlive_reloads_but_not_purges_or_crashes(daemon: Make, tmp_path: Path) -> None:
    directory = tmp_path / "bodies"
    with Origin(MediaScript(2 * MIB)) as origin:
        instance = create(daemon, CONFIG % ("64MiB", origin.address), directory).start()
        until(lambda: is_hit(instance, "/kept"))
        [kept] = body_files(directory)
        foreign = [directory / "notes.txt", kept.with_name("notes.txt")]
        for each in foreign:
            each.touch()
        until(lambda: is_hit(instance, "/purged"))
        assert lb(instance, "cache", "purge", "--path", "/purged").status == 0
        until(lambda: body_files(directory) == [kept], "the removal of the purged file")

        instance.write(CONFIG % ("32MiB", origin.address))
        assert lb(instance, "reload").status == 0
        assert is_hit(instance, "/kept")

        instance.end()
        instance.write(CONFIG % ("0B", origin.address))
        instance.start()
        until(lambda: not body_files(directory), "the removal of the old file")
        assert all(each.exists() for each in foreign)


def test_killed_worker_leaves_no_partial_body(daemon: Make, tmp_path: Path) -> None:
    media, directory = MediaScript(2 * MIB), tmp_path / "bodies"

    def script(connection: Connection, number: int) -> None:
        if not media.requests:
            media.requests.append(connection.request() or b"")
            connection.send(response(media.content, MINUTE)[:9000])
        media(connection, number)

    with Origin(script) as origin:
        instance = create(daemon, CONFIG % ("64MiB", origin.address), directory).start()
        with paused_download(instance, "/"):
            until(lambda: body_files(directory), "the unfinished file")
            for pid in instance.workers():
                os.kill(pid, signal.SIGKILL)
        until(lambda: not body_files(directory), "its removal")
        assert instance.ask("/").body == media.content


def test_file_of_an_old_worker_counts_until_its_download_ends(daemon: Make, tmp_path: Path) -> None:
    media, directory = MediaScript(8 * MIB), tmp_path / "bodies"
    with Origin(media) as origin:
        config = CONFIG.replace("cache = true", 'cache.body_max = "9MiB"') % ("12MiB", origin.address)
        instance = create(daemon, config, directory).start()
        until(lambda: is_hit(instance))
        [old] = body_files(directory)
        with paused_download(instance, "/") as download:
            instance.send(signal.SIGUSR2)
            instance.wait_upgraded()
            assert lb(instance, "cache", "purge", "--path", "/").status == 0
            assert not any(is_hit(instance) for _ in range(4))
            assert old.exists()
            assert download.read() == media.content
        until(lambda: not old.exists(), "the removal of the old file")
        until(lambda: is_hit(instance))


def test_no_route_serves_the_files(daemon: Make, tmp_path: Path) -> None:
    media, public = MediaScript(MIB), tmp_path / "public"
    public.mkdir()
    (public / "plain.txt").write_text("plain")
    with Origin(media) as origin:
        config = CONFIG % ("64MiB", origin.address)
        instance = create(daemon, config, public / "bodies").start()
        until(lambda: is_hit(instance))
        [file] = body_files(public)
        for name, status in (("plain.txt", 200), (file.relative_to(public), 404)):
            with Origin(response_script(response(b"", f"X-Accel-Redirect: /f/{name}".encode()))) as app:
                files = f'[route.files]\npath = "/f/"\nfiles = "{public}"\n'
                redirect = (
                    f'internal = true\n[upstream.r{status}]\nbackends = ["{app.address}"]\n'
                    f'[route.r]\npath = "/r"\nupstream = "r{status}"\nx_accel_redirect = "files"\n'
                )
                for routes, path in ((files, f"/f/{name}"), (files + redirect, "/r")):
                    instance.write(config + routes)
                    assert lb(instance, "reload").status == 0
                    assert instance.ask(path).status == status
        assert file.exists()


def start_with_tmpfs(instance: Daemon, directory: Path, size: str) -> None:
    """Start an instance in a mount namespace in which `directory` is a small file system."""
    if os.geteuid() or subprocess.run(["unshare", "-m", "true"], check=False).returncode:
        pytest.skip("mounting a file system needs root")
    directory.mkdir(exist_ok=True)
    mount = f'mount -t tmpfs -o size={size},mode=700 cache {directory} && exec "$@"'
    instance.launch(within=["unshare", "-m", "sh", "-c", mount, "sh"])
    instance.ready()


def succeeds_next_to(instance: Daemon, command: str) -> bool:
    inside = ["nsenter", "-m", "-t", str(instance.supervisor), "sh", "-c", command]
    return not subprocess.run(inside, check=False, capture_output=True).returncode


@pytest.mark.needs("unshare")
def test_full_or_read_only_file_system_costs_only_hits(daemon: Make, tmp_path: Path) -> None:
    media, directory = MediaScript(2 * MIB), tmp_path / "bodies"

    def has_alarm() -> bool:
        return "cache-disk" in instance.admin("/v1/status").text

    with Origin(media) as origin:
        instance = create(daemon, CONFIG % ("1GiB", origin.address), directory)
        start_with_tmpfs(instance, directory, "16m")
        succeeds = partial(succeeds_next_to, instance)
        for number in range(12):
            assert instance.ask(f"/{number}").body == media.content
            disk = os.statvfs(f"/proc/{instance.supervisor}/root{directory}")
            assert disk.f_bavail * disk.f_frsize >= 4 * MIB
        until(lambda: is_hit(instance, "/kept"))

        until(lambda: succeeds(f"mount -o remount,ro {directory}"))
        assert instance.ask("/read-only").body == media.content
        assert is_hit(instance, "/kept")

        assert succeeds(f"mount -o remount,rw {directory} && rm {directory}/*/*")
        assert not succeeds(f"head -c 17m /dev/zero > {directory}/ballast")
        assert {instance.ask(path).body for path in ("/kept", "/full")} == {media.content}
        until(has_alarm, "the alarm")
        assert "cannot use the cache directory" in instance.log()

        assert succeeds(f"rm {directory}/ballast")
        until(lambda: not has_alarm(), "the end of the alarm")
        until(lambda: is_hit(instance, "/full"))


def roll_out(instance: Daemon, config: str) -> int:
    body = {"config": config.replace("{port}", str(instance.port))}
    reply = instance.admin("/v1/rollouts", "POST", body=body)
    assert reply.status == 201, reply.text
    return int(reply.json()["id"])


def protection(deny_file: Path) -> str:
    return (
        f'plugins = [{{ use = "ip_filter", deny_file = "{deny_file}" }},'
        f' {{ use = "basic_auth", users.ann = "{PASSWORD_HASH}" }}]\n'
    )


@pytest.mark.long("waits for an upgrade and several alarms")
def test_protected_media_through_rollouts_an_upgrade_and_a_full_data_directory(
    daemon: Make, tmp_path: Path
) -> None:
    media, deny_file = MediaScript(2 * MIB), tmp_path / "deny.txt"
    visitor, banned, banned_later = "203.0.113.1", "203.0.113.2", "203.0.113.3"
    deny_file.write_text(banned)

    def get(client: str, login: bytes = b"ann:pw") -> HttpResponse:
        fields = {"X-Forwarded-For": client, "Authorization": f"Basic {base64.b64encode(login).decode()}"}
        reply = instance.ask(fields=fields)
        assert (reply.body == media.content) is (reply.status == 200)
        return reply

    def check_protection() -> None:
        assert (get(visitor).status, get(visitor, b"ann:no").status, get(banned).status) == (200, 401, 403)

    def check_hits() -> None:
        until(lambda: "; hit;" in get(visitor).headers.get("cache-status", ""), instance.log)
        check_protection()

    with Origin(media) as origin:
        config = CONFIG.replace("[upstream.app]", 'trusted_proxies = "127.0.0.1"\n[upstream.app]')
        public, on_disk = config % ("0B", origin.address), config % ("1GiB", origin.address)
        instance = daemon(public, token=TOKEN)
        start_with_tmpfs(instance, instance.data_dir, "64m")
        good = roll_out(instance, on_disk + protection(deny_file))
        check_hits()

        mistake = roll_out(instance, public)
        assert get(banned, b"").status == 200
        cache = Path(f"/proc/{instance.supervisor}/root{instance.data_dir}/cache")
        until(lambda: not body_files(cache), "the removal of the file")
        instance.send(signal.SIGUSR2)
        instance.wait_upgraded()

        ballast = instance.data_dir / "ballast"
        fill_up = f"rm -r {instance.data_dir}/cache; cat /dev/zero >> {ballast}"
        assert not succeeds_next_to(instance, fill_up)
        rollback = instance.admin(f"/v1/rollouts/{mistake}/rollback", "POST", body={})
        assert "No space left" in rollback.json()["members"]["a"]["problem"]
        until(lambda: "cannot save the rolled-out config" in instance.log(), instance.log)
        assert succeeds_next_to(instance, f"rm {ballast}")
        until(lambda: instance.log().count(f"rollout {good} (config) is active\n") > 1, instance.log)
        check_hits()

        assert not succeeds_next_to(instance, fill_up)

        def has_alarm(name: str) -> bool:
            check_protection()
            return name in instance.admin("/v1/status").text

        until(lambda: has_alarm("cache-disk"), instance.log)
        assert not succeeds_next_to(instance, fill_up)  # The deleted file has been closed meanwhile.
        deny_file.write_text(f"{banned}\n{banned_later}")
        until(lambda: has_alarm("address-list"), instance.log)

        assert succeeds_next_to(instance, f"rm {ballast}")
        until(lambda: get(banned_later).status == 403, instance.log)
        check_hits()
        until(lambda: not has_alarm("cache-disk") and not has_alarm("address-list"), "the end of the alarms")


BOTO3 = """
import sys, boto3
keys = {"aws_access_key_id": "a", "aws_secret_access_key": "b"}
client = boto3.client("s3", "eu-west-1", endpoint_url=sys.argv[1], **keys)
client.download_file("bucket", sys.argv[2], "boto3.mov")
"""


@pytest.mark.long("needs ffmpeg, aria2 and boto3")
@pytest.mark.parametrize("name", ["length.mov", "chunked.mov"])
def test_real_clients_get_their_ranges(daemon: Make, tmp_path: Path, name: str) -> None:
    def run(command: str, *arguments: str) -> bytes:
        return subprocess.check_output([*command.split(), *arguments], cwd=tmp_path, timeout=120)

    run("ffmpeg -v error -f lavfi -i testsrc=duration=4 -c:v rawvideo source.mov")
    media = MediaScript(0)
    media.content = (tmp_path / "source.mov").read_bytes()
    assert len(media.content) > 16 * MIB  # boto3 downloads parts of 8 MiB.
    seek = "ffmpeg -v error -ss 3 -i %s -f framemd5 -"
    frames = run(seek % "source.mov")
    with Origin(media) as origin:
        instance = daemon(CONFIG % ("1GiB", origin.address)).start()
        endpoint = f"http://127.0.0.1:{instance.port}"
        url = f"{endpoint}/bucket/{name}"
        assert run(seek % url) == frames
        until(lambda: "; hit;" in instance.ask(f"/bucket/{name}", "HEAD").headers.get("cache-status", ""))
        media.requests.clear()
        assert run(seek % url) == frames
        run(f"aria2c -q -x4 -k1M --no-proxy=127.0.0.1 -o aria2.mov {url}")
        run("/usr/bin/python3 -c", BOTO3, endpoint, name)
        assert {(tmp_path / each).read_bytes() for each in ("aria2.mov", "boto3.mov")} == {media.content}
        assert not media.requests
