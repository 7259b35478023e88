"""Run as root, `lb check` reports files that the service user cannot read, and suggests a fix."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import trustme

from cli.harness import run
from lb.cli.instance import service_user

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


@pytest.fixture
def workdir(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Return a world-accessible directory (unlike pytest's) with a key that only root can read."""
    made = Path(tempfile.mkdtemp())
    made.chmod(0o755)
    monkeypatch.setattr(service_user, "UNIT_DIRS", (made / "etc", made / "usr"))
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


def check(workdir: Path) -> str:
    """Return the problems as one line, which is empty if there are none."""
    result = run("check", "-c", str(workdir / "lb.toml"))
    assert os.geteuid() == 0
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


def test_dynamic_user_gets_keys_through_a_group_or_credentials(workdir: Path) -> None:
    unit(workdir, "DynamicUser=yes")
    assert "SupplementaryGroups=ssl-cert with `systemctl edit lb`" in check(workdir)
    unit(workdir, f"DynamicUser=yes\nLoadCredential=a.key:{workdir}/keys/a.key")
    assert check(workdir) == ""


def test_config_without_a_unit_gets_no_service_user_check(workdir: Path) -> None:
    unit(workdir, f"User={USER}")
    shutil.copy(workdir / "lb.toml", workdir / "other.toml")
    assert run("check", "-c", str(workdir / "other.toml")).exit_code == 0
