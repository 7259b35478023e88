"""Mixed clusters of this version and a simulated next one that adds locks; see `next_version`."""

from collections.abc import Callable
from pathlib import Path

from e2e.conftest import MakeGroup
from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import HttpResponse, copy_of_package, until
from harness.next_version import NEXT
from lb.registry.values import FEATURE_LEVEL

LEVEL_LINE = "\nFEATURE_LEVEL = {}\n"  # The source line that declares the feature level.
BRINGS = f"""
from lb.registry.locks import AcquireLock, EndLocks, ReleaseLock
for _kind in (AcquireLock, ReleaseLock, EndLocks):
    _kind.needs_level = {NEXT}
"""


def make_next_version(workdir: Path) -> dict[str, str]:
    """Create the simulated next version, and return its environment."""
    copy_of_package(workdir)
    values, package = (workdir / "lb" / "registry" / name for name in ("values.py", "__init__.py"))
    text = values.read_text()
    assert LEVEL_LINE.format(FEATURE_LEVEL) in text
    values.write_text(text.replace(LEVEL_LINE.format(FEATURE_LEVEL), LEVEL_LINE.format(NEXT)))
    package.write_text(package.read_text() + BRINGS)
    return {"PYTHONPATH": str(workdir)}


def take(instance: Instance, name: str) -> HttpResponse:
    body = {"owner": "test", "ttl": "30s"}
    return instance.admin(f"/v1/locks/{name}", "PUT", body=body, timeout=20.0)


def test_two_versions_form_one_cluster(group: MakeGroup, plain: str, tmp_path: Path) -> None:
    """New kinds of writes wait until every member supports them; other writes continue."""
    three, newer = group(plain), make_next_version(tmp_path / "next")
    three.start()
    for name in "ab":
        renew_program(three, three[name], newer)

    refused = take(three["a"], "x")
    assert (refused.status, refused.json()["code"]) == (409, "needs-upgrade"), refused.text
    assert refused.json()["detail"].endswith(": c")
    assert three["a"].put("10.9.9.1:80", weight=3).status == 201
    three.wait_on_all(lambda each: "10.9.9.1:80" in each.backends(), "known to both versions")

    renew_program(three, three["c"], newer)
    renew_program(three, three["a"])
    assert three["a"].put("10.9.9.2:80").status == 201, "it was taken back, and follows as before"
    renew_program(three, three["a"], newer)
    until(lambda: take(three["a"], "x").status == 201, "the last one is upgraded")
    three.wait_on_all(lambda each: each.admin("/v1/locks/x").status == 200, "known to all")


def renew_program(three: Cluster, instance: Instance, environ: dict[str, str] | None = None) -> None:
    """Switch an instance to this version or another one."""
    instance.end()
    instance.environ = environ or {}
    instance.start()
    three.wait_formed()


def test_upgrade_can_be_rolled_back(alone: Callable[[str], Instance], tmp_path: Path) -> None:
    """The old version can read all data until a new feature is used."""
    one, newer = alone("a"), make_next_version(tmp_path / "next")
    one.write("[listener.web]\naddress = '127.0.0.1:{port}'\n[upstream.app]\nbackends = []")
    for number, environ in enumerate(({}, newer, {}, newer)):
        one.end()
        one.environ = environ
        one.start()
        assert one.put(f"10.9.9.{number}:80").status == 201
        assert len(one.backends()) == number + 1
        assert (one.cluster_view()["downgrade_window_s"] > 0) == (environ is newer)
    assert take(one, "x").status == 201
    assert one.cluster_view()["downgrade_window_s"] == 0
