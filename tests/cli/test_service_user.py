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
from lb.cli import service_user

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch users")

USER = "nobody"
CONFIG = """\
[node]
data_dir = "data"
[listener.web]
address = "127.0.0.1:1"
tls = { cert = "keys/a.pem", key = "${CREDENTIALS_DIRECTORY:-keys}/a.key" }
[upstream.app]
backends = ["127.0.0.1:2"]
"""
SITE = """\
[node]
data_dir = "data"
[listener.web]
address = "127.0.0.1:1"
[route.site]
files = "site"
"""


@pytest.fixture
def folder(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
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


def unit(folder: Path, more: str) -> None:
    start = f"ExecStart=/usr/bin/lb run -c {folder}/lb.toml\n"
    (folder / "usr/lb.service").write_text(f"[Service]\n{start}{more}\n")


def check(folder: Path) -> str:
    """Return the problems as one line, which is empty if there are none."""
    result = run("check", "-c", str(folder / "lb.toml"))
    assert os.geteuid() == 0
    assert (result.exit_code, bool(result.stderr)) in {(0, False), (3, True)}, result.stderr
    return " ".join(result.stderr.split())


@pytest.mark.parametrize("barred", ["keys/a.key", "keys"])
@pytest.mark.parametrize("known_by", ["unit", "data_dir"])
def test_suggested_fix_makes_the_key_readable_by_the_service(
    folder: Path, barred: str, known_by: str
) -> None:
    assert check(folder) == "", "the service user is unknown"
    if known_by == "unit":
        unit(folder, f"User={USER}")
    else:
        shutil.chown(folder / "data", USER)
    (folder / barred).chmod(0o700)

    said = check(folder)
    assert "permission denied for the user that runs lb" in said
    assert "lb.toml:5:" in said
    command = re.search("`(chgrp [^`]+)`", said)
    assert command, said
    subprocess.run(command[1], shell=True, check=True)
    assert check(folder) == ""
    assert not (folder / "keys/a.key").stat().st_mode & 0o007


@pytest.mark.parametrize("barred", ["site", "site/index.html"])
def test_files_unreadable_by_the_service_cause_a_warning(folder: Path, barred: str) -> None:
    unit(folder, f"User={USER}")
    (folder / "lb.toml").write_text(SITE)
    (folder / "site").mkdir()
    (folder / "site/index.html").touch()
    (folder / barred).chmod(0o700)

    result = run("check", "-c", str(folder / "lb.toml"))
    said = " ".join(result.output.split())
    assert result.exit_code == 0, said
    assert f"route.site.files: {folder / barred}: permission denied for the user that runs lb" in said
    command = re.search("`(chgrp [^`]+)`", said)
    assert command, said
    subprocess.run(command[1], shell=True, check=True)
    assert "route.site.files" not in run("check", "-c", str(folder / "lb.toml")).output


def test_suggested_fix_preserves_the_group_of_a_directory(folder: Path) -> None:
    """Debian's /etc/ssl/private, for example, is shared with other services."""
    unit(folder, f"User={USER}")
    shutil.chown(folder / "keys", group="daemon")
    (folder / "keys").chmod(0o710)
    said = check(folder)
    assert f"`usermod -aG daemon {USER}`" in said
    assert f"chgrp daemon {folder}/keys" in said

    (folder / "etc/lb.service.d/keys.conf").write_text("[Service]\nSupplementaryGroups=daemon\n")
    shutil.chown(folder / "keys/a.key", group="daemon")
    (folder / "keys/a.key").chmod(0o640)
    assert check(folder) == ""


def test_dynamic_user_gets_keys_through_a_group_or_credentials(folder: Path) -> None:
    unit(folder, "DynamicUser=yes")
    assert "SupplementaryGroups=ssl-cert with `systemctl edit lb`" in check(folder)
    unit(folder, f"DynamicUser=yes\nLoadCredential=a.key:{folder}/keys/a.key")
    assert check(folder) == ""


def test_config_without_a_unit_gets_no_service_user_check(folder: Path) -> None:
    unit(folder, f"User={USER}")
    shutil.copy(folder / "lb.toml", folder / "other.toml")
    assert run("check", "-c", str(folder / "other.toml")).exit_code == 0
