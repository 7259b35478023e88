"""
The releases that this version must be compatible with, and the data that each of them has written.

`FORMAT-COMMIT.tar.xz` has the data_dir, the config, a backup and the API responses of an instance that has
used every kind of object. The tests take a release's program from its commit.
`make -f packaging/Makefile record` runs this module, which writes the archives that are missing.
"""

import io
import json
import lzma
import os
import shutil
import signal
import subprocess
import tarfile
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest
from _pytest.mark import ParameterSet

from harness.daemons.daemon import ROOT, TOKEN, TRUST_LOCAL_USERS, Daemon, HttpResponse, until
from lb.storage.data_format import DATA_FORMAT

HERE: Final = Path(__file__).parent
PROGRAM_DIRECTORIES: Final = ("lb", "conf", "plugins")
# These files in an archive are `last-good.json` from before the writes, and the release's example of each
# stored type.
EARLY_LAST_GOOD: Final = "early-last-good.json"
STORED_TYPES: Final = "stored-types.json"


@dataclass(frozen=True)
class Release:
    """A commit that counts as released, and its data format."""

    format: int
    commit: str

    @property
    def name(self) -> str:
        return f"{self.format}-{self.commit[:9]}"

    @property
    def archive(self) -> Path:
        return HERE / f"{self.name}.tar.xz"


# Oldest first. Several releases can have the same format.
RELEASES: Final = (
    Release(1, "726e0d7c565406b2948e4c43e8a558c8d48147af"),
    Release(2, "c602d71e9e7329c568693496f2930216874bca5b"),
    Release(3, "6f545b7b46ba8067ae2c0008c271edbceaa3e731"),
    Release(4, "6a5514b8f0c27b4120c9f83ac2c6afd3081f6417"),
    Release(5, "6560d4c8c778e70326f3538ceb5dad8102cfa01c"),
    Release(5, "7ad405c8137d8364e17f10d08f32f358ee4fd6ea"),
    Release(5, "097cdf37e5bbd04971cf3553693f85c65e3faeeb"),
)
CONFIG: Final = """
[listener.web]
address = "127.0.0.1:{port}"
upstream = "app"
[route.shop]
path = "/shop/"
upstream = { app = "75%", next = "25%" }
[upstream.app]
backends = ["10.0.0.1:80", { address = "10.0.0.2:80", name = "two", weight = 3 }]
[upstream.next]
backends = ["10.0.1.1:80"]
[upstream.checked]
backends = ["127.0.0.1:1"]
health = { path = "/" }
"""
SITES: Final = """
[site.customers]
tls = false
upstream = "checked"
runtime_hosts.allow = "*.example.com"
"""
OVERRIDDEN: Final = "10.0.0.5:80"  # Its state depends on the age of the archive.
# The fields to record. Times, ports and build details depend on the machine and are omitted.
RECORDED_FIELDS: Final = {
    "/v1/upstreams": ("upstreams", ("upstream", "address", "name", "weight", "state", "backup", "labels")),
    "/v1/locks": ("locks", ("name", "owner", "token")),
    "/v1/splits": ("splits", ("route", "shares")),
    "/v1/rollouts": ("rollouts", ("id", "name")),
    "/v1/hosts": ("hosts", ("name", "site", "state", "owner")),
    "/v1/status": ("maintenance", ("site", "exempt")),
}


def releases(*, converted: bool | None = None) -> list[ParameterSet]:
    """Return a test parameter for each release, or only for those whose data is, or is not, `converted`."""
    wanted = (each for each in RELEASES if converted in (None, each.format < DATA_FORMAT))
    return [pytest.param(each, id=each.name) for each in wanted]


def release_with(data_format: int) -> Release:
    """Return the newest release that has a data format."""
    return next(each for each in reversed(RELEASES) if each.format == data_format)


def program_of(release: Release, directory: Path) -> Path:
    """Put a release's program below `directory`, and return its import path."""
    _extract(_from_history("archive", release.commit, *PROGRAM_DIRECTORIES), directory / "program")
    return directory / "program"


def install(source: Path, program: Path) -> None:
    """Replace the program at the import path `program` with the one at `source`."""
    for name in PROGRAM_DIRECTORIES:
        origin = source if (source / name).exists() else ROOT  # A wheel has only the package.
        copy = shutil.copytree(origin / name, program / "next")
        (program / name).rename(tempfile.mkdtemp(dir=program.parent))
        copy.rename(program / name)


def _from_history(*arguments: str) -> bytes:
    """Return the output of Git. Without the history, skip the test, or fail in CI."""
    try:
        return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    except FileNotFoundError, subprocess.CalledProcessError:
        reason = "a release's commit is missing, so its program cannot be tested; use a complete Git clone"
    if os.environ.get("CI"):
        pytest.fail(reason)
    pytest.skip(reason)


def data_of(release: Release, directory: Path) -> Path:
    """Extract a release's archive into `directory`, and return the directory."""
    _extract(lzma.decompress(release.archive.read_bytes()), directory)
    return directory


def _extract(tar: bytes, directory: Path) -> None:
    directory.mkdir(parents=True)
    # Debian 12's tarfile has no extraction filters, and newer versions warn if none is given.
    words = ["tar", "--extract", "--no-same-owner", "--directory", str(directory)]
    subprocess.run(words, input=tar, check=True)


def use_program(one: Daemon, release: Release, program: Path) -> None:
    """Make an instance run a release from its next start."""
    one.environ = {"PYTHONPATH": str(program)}
    text = one.path.read_text()
    if release.format <= 2:
        text = text.replace(TRUST_LOCAL_USERS, "")
    if release.format == 1:
        text = text.replace("[instance]", "[node]").replace("[cluster]\naddress", "[cluster]\nlisten")
    one.path.write_text(text)


def use_this_version(one: Daemon) -> None:
    """Undo `use_program`."""
    one.environ = {}
    one.write(one.config)


def seen_by(one: Daemon, version: int = DATA_FORMAT) -> dict[str, Any]:
    """Return an instance's state in a form that is the same for all releases with the format `version`."""
    found: dict[str, Any] = {}
    for path, (name, fields) in RECORDED_FIELDS.items():
        if version == 1 and name in ("hosts", "maintenance"):
            continue
        rows = one.admin(path).json()[name]
        if name == "upstreams":
            rows = [{**row, "upstream": each["name"]} for each in rows for row in each["backends"]]
            rows = [row for row in rows if row["address"] != OVERRIDDEN]
        found[path] = sorted(({field: row.get(field) for field in fields} for row in rows), key=json.dumps)
    return found


def write_everything(one: Daemon, version: int) -> None:
    """Create one object of each kind that the format `version` has."""

    def done(response: HttpResponse) -> None:
        assert response.status < 300, response.text

    backends = "/v1/upstreams/app/backends"
    more = {"weight": 5, "labels": {"zone": "b"}, "backup": True}
    rolled_out = one.config.replace("{port}", "${PORT}").replace('"10.0.1.1:80"', '"10.0.1.2:80"')
    done(one.admin("/v1/rollouts", "POST", body={"name": "new.toml", "config": rolled_out}))
    done(one.admin(f"{backends}/10.0.0.3:80", "PUT", body=more))
    done(one.admin(f"{backends}/10.0.0.4:80", "PUT", body={"ttl": "1d"}))
    done(one.admin(f"{backends}/two?note=disk", "PATCH", body={"state": "draining"}))
    done(one.admin(f"{backends}/{OVERRIDDEN}", "PUT", body={}))
    done(one.admin(f"{backends}/{OVERRIDDEN}?for=1h", "PATCH", body={"state": "disabled"}))
    done(one.admin("/v1/locks/backup", "PUT", body={"owner": "cron", "ttl": "1h"}))
    done(one.admin("/v1/splits/shop", "PUT", body={"shares": {"app": "50%", "next": "50%"}}))
    done(one.admin("/v1/clients/203.0.113.7/block?for=1h", "PUT"))
    done(one.admin("/v1/cache/purges", "POST", body={"path": "/news/"}))
    if version == 1:
        return
    done(one.admin("/v1/sites/customers/hosts/shop.example.com", "PUT", body={}))
    done(one.admin("/v1/sites/customers/maintenance", "PUT", body={"exempt": ["10.0.0.0/8"]}))
    done(one.admin("/v1/deploys/checked", "POST", body={"addresses": ["127.0.0.1:2"]}))
    done(one.admin("/v1/deploys/checked/abort", "POST", body={}))
    until(lambda: one.admin("/v1/deploys/checked").json()["stage"] == "aborted", "the end of the deploy")
    until(lambda: "127.0.0.1:2" not in one.admin("/v1/upstreams/checked").text, "the backend's removal")


def record_data(directory: Path, release: Release | None = None) -> None:
    """Run a release or this version, and leave its data_dir, config, backup and state in `directory`."""
    version = release.format if release else DATA_FORMAT
    config = CONFIG + SITES * (version > 1)
    one = Daemon(directory / "one", config, name="a", token=TOKEN, workers=1)
    if release:
        use_program(one, release, program_of(release, one.directory))
    one.environ["PORT"] = str(one.port)
    try:
        _stop(one.start())
        shutil.copy(one.data_dir / "last-good.json", directory / EARLY_LAST_GOOD)
        write_everything(one.start(), version)
        (directory / "seen.json").write_text(json.dumps(seen_by(one, version), indent=1))
        (directory / "backup").write_bytes(one.admin("/v1/cluster/backup").body)
        _stop(one)
    finally:
        one.end()
    (one.data_dir / "raft/reserve").unlink()  # It has 16 MiB of zeros, and a start creates it again.
    shutil.move(one.data_dir, directory / "data")
    (directory / "lb.toml").write_text(config)
    shutil.rmtree(one.directory)


def _stop(one: Daemon) -> None:
    one.send(signal.SIGTERM)
    assert one.wait() == 0


def main() -> None:
    """Write the archive of each release that has none."""
    for release in (each for each in RELEASES if not each.archive.exists()):
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            record_data(directory, release)
            types = _from_history("show", f"{release.commit}:tests/registry/recorded.json")
            (directory / STORED_TYPES).write_bytes(types)
            packed = io.BytesIO()
            with tarfile.open(fileobj=packed, mode="w") as archive:
                archive.add(directory, ".", filter=_without_owner_and_time)
        release.archive.write_bytes(lzma.compress(packed.getvalue()))
        print(f"{release.archive.relative_to(ROOT)}: {release.archive.stat().st_size / 1e3:.0f} kB")


def _without_owner_and_time(info: tarfile.TarInfo) -> tarfile.TarInfo:
    info.uid = info.gid = info.mtime = 0
    info.uname = info.gname = ""
    return info


if __name__ == "__main__":
    main()
