"""`lb check` validates a service's config with its user, variables, credentials and sandbox."""

import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import trustme

from cli.harness import run
from harness.admin_api import AdminHarness
from lb.cli.instance import manual_run, service_unit, upgrade
from lb.cli.instance.service_user import ServiceUser
from lb.cli.toolkit import admin_client
from lb.config.source import find_file

pytestmark = pytest.mark.needs("root")

USER = "nobody"
CONFIG = """\
[instance]
data_dir = "data"
[listener.web]
address = "127.0.0.1:1"
tls = { cert = "keys/a.pem", key = "${CREDENTIALS_DIRECTORY:-keys}/a.key" }
[upstream.app]
backends = ["127.0.0.1:2"]
"""
SITE = """\
[instance]
data_dir = "data"
[listener.web]
address = "127.0.0.1:1"
[route.site]
files = "site"
"""
TOKEN = '[[admin.tokens]]\nname = "ops"\nrole = "read"\ntoken_file = "{}"\n'


@pytest.fixture
def workdir(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Return a world-accessible directory (unlike pytest's) with a key that only root can read."""
    made = Path(tempfile.mkdtemp(dir="/tmp"))
    made.chmod(0o755)
    monkeypatch.setattr(service_unit, "UNIT_DIRS", (made / "etc", made / "usr"))
    monkeypatch.setattr(find_file, "SYSTEMD_RUNTIME_DIR", str(made / "booted"))
    for name in ("etc/lb.service.d", "usr", "keys", "data"):
        (made / name).mkdir(parents=True)
    (made / "lb.toml").write_text(CONFIG)
    pair = trustme.CA().issue_cert("a.example")
    (made / "keys/a.pem").write_bytes(pair.cert_chain_pems[0].bytes())
    (made / "keys/a.key").write_bytes(pair.private_key_pem.bytes())
    (made / "keys/a.key").chmod(0o600)
    yield made
    shutil.rmtree(made)


def unit(workdir: Path, more: str) -> None:
    start = f"ExecStart=/usr/bin/lb run -c {workdir}/lb.toml\n"
    (workdir / "usr/lb.service").write_text(f"[Service]\n{start}{more}\n")
    shutil.chown(workdir / "data", USER)


def configure(workdir: Path, more: str = "") -> None:
    """Write a config that needs no key."""
    (workdir / "lb.toml").write_text(SITE.replace('files = "site"', "respond.status = 200") + more)


def check(workdir: Path) -> str:
    """Return the problems as one line, which is empty if there are none."""
    result = run("check", "-c", str(workdir / "lb.toml"))
    assert os.geteuid() == 0
    assert (": valid: " in result.stdout) == (result.exit_code == 0)
    assert (result.exit_code, bool(result.stderr)) in {(0, False), (3, True)}, result.stderr
    return " ".join(result.stderr.split())


@pytest.mark.parametrize("barred", ["keys/a.key", "keys"])
@pytest.mark.parametrize("known_by", ["unit", "data_dir"])
def test_suggested_fix_makes_the_key_readable_by_the_service(
    workdir: Path, barred: str, known_by: str
) -> None:
    assert check(workdir) == "", "the service user is unknown"
    if known_by == "unit":
        unit(workdir, f"User={USER}")
    else:
        shutil.chown(workdir / "data", USER)
    (workdir / barred).chmod(0o700)

    output = check(workdir)
    assert "permission denied for the user that runs lb" in output
    assert "lb.toml:5:" in output
    command = re.search("`(chgrp [^`]+)`", output)
    assert command, output
    subprocess.run(command[1], shell=True, check=True)
    assert check(workdir) == ""
    assert not (workdir / "keys/a.key").stat().st_mode & 0o007


@pytest.mark.parametrize("barred", ["site", "site/index.html"])
def test_files_unreadable_by_the_service_cause_a_warning(workdir: Path, barred: str) -> None:
    unit(workdir, f"User={USER}")
    (workdir / "lb.toml").write_text(SITE)
    (workdir / "site").mkdir()
    (workdir / "site/index.html").touch()
    (workdir / barred).chmod(0o700)

    result = run("check", "-c", str(workdir / "lb.toml"))
    output = " ".join(result.output.split())
    assert result.exit_code == 0, output
    assert f"route.site.files: {workdir / barred}: permission denied for the user that runs lb" in output
    command = re.search("`(chgrp [^`]+)`", output)
    assert command, output
    subprocess.run(command[1], shell=True, check=True)
    assert "route.site.files" not in run("check", "-c", str(workdir / "lb.toml")).output


def test_suggested_fix_preserves_the_group_of_a_directory(workdir: Path) -> None:
    """Debian's /etc/ssl/private, for example, is shared with other services."""
    unit(workdir, f"User={USER}")
    shutil.chown(workdir / "keys", group="daemon")
    (workdir / "keys").chmod(0o710)
    output = check(workdir)
    assert f"`usermod -aG daemon {USER}`" in output
    assert f"chgrp daemon {workdir}/keys" in output

    (workdir / "etc/lb.service.d/keys.conf").write_text("[Service]\nSupplementaryGroups=daemon\n")
    shutil.chown(workdir / "keys/a.key", group="daemon")
    (workdir / "keys/a.key").chmod(0o640)
    assert check(workdir) == ""


def test_dynamic_user_is_advised_to_use_a_credential(workdir: Path) -> None:
    unit(workdir, f"DynamicUser=yes\nReadWritePaths={workdir}")
    (workdir / "data").chmod(0o777)
    assert f"add LoadCredential=a.key:{workdir}/keys/a.key" in check(workdir)
    (workdir / "etc/lb.service.d/keys.conf").write_text(
        f"[Service]\nLoadCredential=a.key:{workdir}/keys/a.key"
    )
    assert check(workdir) == ""


def test_credential_helps_only_if_the_config_names_it(workdir: Path) -> None:
    unit(workdir, f"User={USER}\nLoadCredential=a.key:{workdir}/keys/a.key")
    assert check(workdir) == ""
    (workdir / "lb.toml").write_text(CONFIG.replace("${CREDENTIALS_DIRECTORY:-keys}", "keys"))
    assert f'write "${{CREDENTIALS_DIRECTORY:-{workdir}/keys}}/a.key"' in check(workdir)
    (workdir / "lb.toml").write_text(CONFIG.replace("/a.key", "/b.key"))
    assert "/run/credentials/lb.service/b.key: no such file" in check(workdir)
    assert "add a LoadCredential line" in check(workdir)
    (workdir / "lb.toml").write_text(
        CONFIG.replace("${CREDENTIALS_DIRECTORY:-keys}", "/run/credentials/lb.service")
    )
    assert "write the directory as ${CREDENTIALS_DIRECTORY}" in check(workdir)


def test_copy_of_a_credential_is_closed_to_the_group(workdir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    unit(workdir, f"User={USER}\nGroup=daemon\nLoadCredential=a.key:{workdir}/keys/a.key")
    modes, remove = [], shutil.rmtree

    def record_and_remove(directory: Path) -> None:
        modes.append((directory / "credentials/a.key").stat().st_mode & 0o077)
        remove(directory)

    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", record_and_remove)
        assert check(workdir) == ""

    assert modes == [0]


@pytest.mark.parametrize("name", ["node.json", "member.json", "raft/snap-1"])
def test_fifo_in_the_data_directory_does_not_block_root(workdir: Path, name: str) -> None:
    (workdir / "lb.toml").write_text(CONFIG.replace("[instance]", '[instance]\nname = "a"'))
    unit(workdir, f"User={USER}\nLoadCredential=a.key:{workdir}/keys/a.key")
    fifo = workdir / "data" / name
    fifo.parent.mkdir(exist_ok=True)
    os.mkfifo(fifo)
    for each in (fifo, fifo.parent):
        shutil.chown(each, USER)

    assert check(workdir) == ""


def test_secret_is_not_made_readable_through_another_group(workdir: Path) -> None:
    unit(workdir, f"User={USER}")
    configure(workdir, TOKEN.format("keys/ops.token"))
    (workdir / "keys/ops.token").write_text(os.urandom(32).hex())
    shutil.chown(workdir / "keys/ops.token", group="daemon")
    (workdir / "keys/ops.token").chmod(0o640)

    output = check(workdir)

    assert f"`cp -RL {workdir}/keys/ops.token /etc/lb/ops.token" in output
    assert "usermod" not in output


@pytest.mark.parametrize("barred", ["lb.toml", "conf.d", "conf.d/more.toml", "proxies", "404.html"])
def test_suggested_fix_makes_any_other_file_readable(workdir: Path, barred: str) -> None:
    unit(workdir, f"User={USER}")
    listener = 'trusted_proxies_file = "proxies"\nerror_pages.404 = "404.html"\n[route.site]'
    text = SITE.replace("[route.site]", listener).replace('files = "site"', "respond.status = 200")
    (workdir / "lb.toml").write_text(f'include = "conf.d/*.toml"\n{text}')
    (workdir / "conf.d").mkdir()
    for name, content in {"conf.d/more.toml": "", "proxies": "192.0.2.1", "404.html": "gone"}.items():
        (workdir / name).write_text(content)
    (workdir / barred).chmod(0o700)

    output = check(workdir)

    assert "lb init" not in output
    subprocess.run(re.findall("`(chgrp [^`]+)`", output)[0], shell=True, check=True)
    assert check(workdir) == ""


def test_variables_come_from_the_service_and_not_from_the_shell(workdir: Path) -> None:
    unit(workdir, f'User={USER}\nEnvironment="HOST=127.0.0.1" PORT=x\nEnvironmentFile=-{workdir}/default')
    configure(workdir, '[listener.more]\naddress = "${HOST}:${PORT}${EMPTY}"')

    result = run("check", "-c", str(workdir / "lb.toml"), EMPTY="")

    assert f"set it in {workdir}/default and restart the service" in result.stderr
    (workdir / "default").write_text("export EMPTY=")
    assert "remove the word `export`" in check(workdir)
    (workdir / "default").write_text('PORT="3"\nEMPTY=\n')
    result = run("check", "-c", str(workdir / "lb.toml"))
    [warning] = result.stderr.splitlines()
    assert result.exit_code == 0
    assert re.match(r"warning: .*:\d+: listener.more.address: environment variable EMPTY is empty", warning)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("A=1\n# B=2\n;C=3\n  D = x y  \r\nexport E=5", {"A": "1", "D": "x y"}),
        ('A=\'$B \\n\nC=3\'\nD="\\"\\$x\\n"', {"A": "$B \\n\nC=3", "D": '"$x\\n'}),
        ("A=one\\\ntwo # three\nB=it's", {"A": "onetwo # three", "B": "it's"}),
    ],
)
def test_environment_file_has_the_syntax_of_systemd(text: str, expected: dict[str, str]) -> None:
    assert service_unit.parse_environment_file(text) == expected


@pytest.mark.parametrize(
    ("setting", "config", "message"),
    [
        (
            "ProtectHome=yes",
            '[route.home]\npath = "/a"\nfiles = "/home"',
            "ProtectHome=yes in lb.service hides",
        ),
        (
            "ProtectHome=true",
            '[route.home]\npath = "/a"\nfiles = "link"',
            "ProtectHome=true in lb.service hides",
        ),
        ("ProtectHome=tmpfs", '[upstream.a]\nbackends = "unix:/run/user/1/a"', "move the socket"),
        (
            "InaccessiblePaths=-/usr/share",
            '[route.a]\npath = "/a"\nfiles = "/usr/share"',
            "InaccessiblePaths",
        ),
        ("PrivateTmp=yes", "", "PrivateTmp=yes in lb.service hides /tmp"),
        ("ProtectSystem=strict\nStateDirectory=lb", "", "remove instance.data_dir"),
        ("ProtectSystem=full\nLogsDirectory=lb", '[log]\noutput = "/etc/a.log"', "use /var/log/lb/a.log"),
        ("ProtectSystem=yes", '[listener.a]\naddress = "unix:/usr/a"', "add RuntimeDirectory=lb"),
        ("", '[access_log]\noutput = "/var/log/a.log"', "the user nobody cannot write to /var/log"),
        ("", '[access_log]\noutput = "/no/such/a.log"', "run `install -d -o nobody /no/such`"),
        ("User=no-such-user", "", "useradd --system --user-group no-such-user"),
        ("SupplementaryGroups=no-such-group", "", "groupadd --system no-such-group"),
        ("EnvironmentFile=/no/such", "", "cannot start the service without /no/such"),
        ("LoadCredential=a:/no/such", "", "cannot start the service without /no/such"),
        ("ReadWritePaths=/no/such", "", "cannot start the service without /no/such"),
    ],
)
def test_error_names_the_setting_of_the_unit(workdir: Path, setting: str, config: str, message: str) -> None:
    unit(workdir, f"User={USER}\n{setting}")
    configure(workdir, config)
    (workdir / "link").symlink_to("/home")

    assert message in check(workdir)


def test_sandbox_allows_the_directories_that_systemd_will_create(workdir: Path) -> None:
    unit(workdir, f"User={USER}\nProtectSystem=strict\nLogsDirectory=%N-new\nReadWritePaths={workdir}/data")
    configure(workdir, '[access_log]\noutput = "/var/log/lb-new/access.log"')

    assert check(workdir) == ""


def test_socket_of_a_backend_needs_the_group(workdir: Path) -> None:
    unit(workdir, f"User={USER}")
    configure(
        workdir, f'[route.php]\npath = "/a"\nupstream = "a"\n[upstream.a]\nbackends = "unix:{workdir}/s"'
    )
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(f"{workdir}/s")
    shutil.chown(workdir / "s", group="daemon")
    (workdir / "s").chmod(0o660)

    assert f"`usermod -aG daemon {USER}`" in run("check", "-c", str(workdir / "lb.toml")).stderr


def test_address_that_the_service_cannot_bind_causes_a_warning(
    workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unit(workdir, f"User={USER}")
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        configure(workdir, f'[listener.more]\naddress = ["127.0.0.1:{port}", "192.0.2.1:{port}"]')
        assert check(workdir) == "", "an image build does not have the addresses of the real machine"
        (workdir / "booted").mkdir()
        foreign = run("check", "-c", str(workdir / "lb.toml"))
        monkeypatch.setattr(
            service_unit.ServiceUnit, "contains_process", lambda _, pid: pid == str(os.getpid())
        )
        own = run("check", "-c", str(workdir / "lb.toml"))

    taken = f"warning: lb.service cannot listen on 127.0.0.1:{port}: another program is using that port"
    assert (foreign.exit_code, taken in foreign.stderr, taken in own.stderr) == (0, True, False)
    assert f"192.0.2.1:{port}: this machine does not have that address" in own.stderr


def test_running_the_config_of_the_service_by_hand_causes_a_warning(
    workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manual_run, "SERVICE_CONFIG", str(workdir / "lb.toml"))
    monkeypatch.setattr("lb.supervisor.run", lambda *_: 0)
    monkeypatch.delenv("INVOCATION_ID", raising=False)
    unit(workdir, f"User={USER}")
    (workdir / "booted").mkdir()

    assert "`systemctl start lb.service`" in run("run", "-c", str(workdir / "lb.toml")).stderr
    assert not run("run", "-c", str(workdir / "lb.toml"), INVOCATION_ID="1").stderr


def test_unreachable_service_is_named(workdir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_client, "SERVICE_CONFIG", str(workdir / "lb.toml"))
    (workdir / "booted").mkdir()
    configure(workdir, '[admin]\naddress = "127.0.0.1:2"')

    assert "`systemctl status lb`" in run("status", "-c", str(workdir / "lb.toml")).stderr


def test_user_who_cannot_open_the_local_socket_is_told_to_use_sudo(workdir: Path) -> None:
    (workdir / "data").chmod(0o700)
    with AdminHarness(workdir / "keys", trust_local_users=False) as admin_api:
        configure(workdir, f'[admin]\naddress = "127.0.0.1:{admin_api.port}"')
        as_root = run("status", "-c", str(workdir / "lb.toml"))
        with ServiceUser("daemon", 1, (1,)).impersonate():
            as_user = run("status", "-c", str(workdir / "lb.toml"))

    assert "first send SIGHUP" in as_root.stderr, "a reload would need the socket too"
    assert "repeat the command with sudo" in as_user.stderr


def test_candidate_is_checked_as_the_service(workdir: Path, tmp_path: Path) -> None:
    unit(workdir, f"User={USER}")
    shutil.move(workdir / "lb.toml", tmp_path / "new.toml")
    (tmp_path / "new.toml").chmod(0o600)
    command = ("check", str(tmp_path / "new.toml"), "--as", str(workdir / "lb.toml"))

    assert "a.key: permission denied" in run(*command).stderr
    (workdir / "keys/a.key").chmod(0o644)
    assert run(*command).exit_code == 0


def test_config_is_not_called_valid_if_the_check_is_incomplete(workdir: Path) -> None:
    unit(workdir, f"User={USER}\nRootDirectory=/srv")
    configure(workdir)

    result = run("check", "-c", str(workdir / "lb.toml"))
    with ServiceUser("daemon", 1, (1,)).impersonate():
        unprivileged = run("check", "-c", str(workdir / "lb.toml"))

    assert "ignores RootDirectory" in result.stderr
    assert "valid" not in result.stdout + unprivileged.stdout
    assert (unprivileged.exit_code, "run `lb check` as root" in unprivileged.stderr) == (1, True)


def test_user_without_a_service_is_told_what_it_cannot_read_or_write(workdir: Path) -> None:
    configure(workdir, '[access_log]\noutput = "/var/log/a.log"')
    (workdir / "all.toml").write_text('include = "keys/*.toml"')
    (workdir / "keys").chmod(0o711)
    run("check", "-c", str(workdir / "lb.toml"))  # The other user may be unable to import the modules.

    with ServiceUser("daemon", 1, (1,)).impersonate():
        log, include, main = (
            run("check", str(workdir / name)) for name in ("lb.toml", "all.toml", "keys/a.key")
        )

    assert "access_log.output: Accord's user cannot write to /var/log" in log.stderr
    assert "keys: permission denied" in include.stderr
    assert "chgrp" in main.stderr


def test_config_without_a_unit_gets_no_service_user_check(workdir: Path) -> None:
    unit(workdir, f"User={USER}")
    shutil.chown(workdir / "data", "root")
    shutil.copy(workdir / "lb.toml", workdir / "other.toml")
    assert run("check", "-c", str(workdir / "other.toml")).exit_code == 0


def test_upgrade_signals_a_service_whose_admin_api_is_down(
    workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only systemd knows the service's data directory, which has the supervisor's PID."""
    monkeypatch.setitem(service_unit.MANAGED_DIRECTORIES, "State", str(workdir))
    waits_s: list[float] = []
    monkeypatch.setattr(upgrade, "poll_until", lambda _, timeout_s: waits_s.append(timeout_s))
    unit(workdir, "StateDirectory=data")
    (workdir / "lb.toml").write_text(f'[admin]\naddress = "unix:{workdir}/admin"')
    command = ["sh", "-c", "echo; read line", "/usr/bin/lb", "run"]

    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as supervisor:
        assert supervisor.stdout
        supervisor.stdout.readline()
        (workdir / "data/lock").write_text(f"0\n{supervisor.pid}\n")
        run("upgrade", "-c", str(workdir / "lb.toml"))

    assert supervisor.returncode == -signal.SIGUSR2
    assert sum(waits_s) > upgrade.UPGRADE_TIMEOUT_S, "it waits as long as for an upgrade through the API"
