"""The build ID identifies the package's source, and follows changes on disk."""

import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from lb.admin.server import openapi_document
from lb.cluster.stores.factory import create_journal
from lb.cluster.stores.journal import StoreError
from lb.config.sections.cluster import Cluster
from lb.errors import OperatorError
from lb.ipc import build_id
from lb.ipc.build_id import PackageSource


@pytest.fixture
def package(tmp_path: Path) -> Path:
    (tmp_path / "lb/part").mkdir(parents=True)
    (tmp_path / "lb/__init__.py").write_text("")
    (tmp_path / "lb/part/module.py").write_text("LIMIT = 1\n")
    return tmp_path / "lb"


@pytest.mark.parametrize(
    "change",
    [
        lambda path: path.write_text("LIMIT = 22\n"),
        lambda path: path.rename(path.with_stem("b")),
        Path.unlink,
    ],
    ids=["edited", "renamed", "removed"],
)
def test_a_changed_file_is_another_build(package: Path, change: Callable[[Path], object]) -> None:
    source = PackageSource(str(package))

    change(package / "part/module.py")

    assert source.build_id != source.build_id_on_disk() == PackageSource(str(package)).build_id


def test_a_reinstalled_package_is_the_same_build(package: Path) -> None:
    source = PackageSource(str(package))

    moved = package.rename(package.with_name("moved"))
    shutil.copytree(moved, package)

    assert source.build_id == source.build_id_on_disk() == PackageSource(str(moved)).build_id


def test_unchanged_files_are_not_read_again(package: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source = PackageSource(str(package))

    monkeypatch.setattr(build_id, "crc32", lambda _: pytest.fail("a file was read"))

    assert source.build_id_on_disk() == source.build_id


def test_no_module_of_another_build_is_imported_late(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build_id, "build_id_on_disk", lambda: "other")
    for module in ("lb.admin.endpoints.openapi", "lb.cluster.stores.etcd"):
        monkeypatch.delitem(sys.modules, module, raising=False)

    with pytest.raises(OperatorError, match="installed version"):
        openapi_document()
    with pytest.raises(StoreError, match="installed version"):
        create_journal(Cluster.model_construct(store="etcd://127.0.0.1:9"))
    build_id.check_late_import("lb.errors")  # A module that is already loaded stays usable.
