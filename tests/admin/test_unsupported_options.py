"""An option of a command or of an admin API write either has an effect or is rejected."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from harness.admin_api import AdminHarness
from lb.cli.root import lb

pytestmark = pytest.mark.core

BLOCK = "/v1/clients/203.0.113.7/block"
PURGES = "/v1/cache/purges"


@pytest.mark.parametrize(
    ("method", "path", "headers"),
    [
        ("PUT", f"{BLOCK}?force=true", {}),
        ("PUT", BLOCK, {"if-match": '"1"'}),
        ("POST", PURGES, {"If-Match": '"1"'}),
        ("POST", f"{PURGES}?force=true", {}),
        ("POST", f"{PURGES}?local=true&wait=all", {}),
        ("DELETE", "/v1/upstreams/app/backends/10.0.0.9:80?dry_run=true", {}),
        ("PUT", "/v1/upstreams/app/backends/10.0.0.9:80?for=1m", {}),
    ],
)
def test_write_with_an_unsupported_option_changes_nothing(
    admin_api: AdminHarness, method: str, path: str, headers: dict[str, str]
) -> None:
    revision = admin_api.instance.store.registry.revision
    body = {"tag": "a"} if path.startswith(PURGES) else None

    response = admin_api.ask(method, path, body, **headers)  # type: ignore[arg-type]

    assert response.status == 400
    assert response.plain["hint"].startswith("remove ")
    assert admin_api.instance.store.registry.revision == revision


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("client block 203.0.113.7 --force", "No such option"),
        ("cache purge --tag a --if-match 1", "No such option"),
        ("events --since 1h --from 3", "cannot be combined"),
        ("check -c a.toml b.toml", "either -c or FILE"),
        ("explain 9f3c21aa --client 10.0.0.1", "only to a URL"),
        ("status --ca ca.pem", "does not use TLS"),
        ("cluster migrate --to members --password-file a", "has no effect"),
        ("rollout apply --confirm-timeout 0s lb.toml", "greater than zero"),
    ],
)
def test_ignored_command_line_option_is_a_usage_error(
    command: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "lb.toml").touch()

    result = CliRunner().invoke(lb, command.split(), env={"LB_ADMIN": "127.0.0.1:1"})

    assert result.exit_code == 2
    assert message in result.stderr
