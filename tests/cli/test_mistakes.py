"""Common mistakes on the command line get an error that leads to the fix."""

from pathlib import Path
from typing import Any

import pytest

from cli.harness import run
from harness.admin_api import AdminHarness, admin_harness_in
from lb.cli.cluster import rollout


@pytest.mark.parametrize(
    ("words", "status", "text"),
    [
        (["status", "--admin", ""], 2, "is empty"),
        (["-c", "", "status"], 2, "is empty"),
        (["status", "--ca="], 2, "is empty"),
        (["tail", "--instance", ""], 2, "is empty"),
        (["cache", "purge", "--tag", "a", "--tag", ""], 2, "is empty"),
        (["backup", ""], 2, "give a file name"),
        (["backup", "."], 2, "give a file name"),
        (["config", "doc", "upstream.hash_key"], 1, "write hash_by"),
        (["config", "doc", "site.route.hash_key"], 1, "write hash_by"),
        (["upgrade", "--admin", "unix:/nonexistent"], 4, "if it is stopped, start it"),
    ],
)
def test_error_leads_to_the_fix(words: list[str], status: int, text: str) -> None:
    result = run(*words)

    assert (result.exit_code, text in result.stderr) == (status, True), result.stderr


def test_note_may_be_empty(admin_api: AdminHarness) -> None:
    assert run("backend", "enable", "images", "one", "--note", "", admin_api=admin_api).exit_code == 0


def test_empty_token_gets_no_access_on_a_unix_socket(tmp_path: Path) -> None:
    with admin_harness_in(tmp_path, unix=True) as admin_api:
        result = run("backup", "-", admin_api=admin_api, LB_TOKEN="")

    assert (result.exit_code, "$LB_TOKEN is empty" in result.stderr) == (12, True)


def test_refusal_names_an_empty_token(admin_api: AdminHarness) -> None:
    result = run("backup", "-", admin_api=admin_api, LB_TOKEN="")

    assert (result.exit_code, "$LB_TOKEN is empty" in result.stderr) == (12, True)


@pytest.mark.parametrize(
    ("token", "source", "author"),
    [("", "local user ann", "local user ann on a"), ("ops", "api", "ops on a"), ("", "api", "a")],
)
def test_author_of_a_rollout(token: str, source: str, author: str) -> None:
    record: Any = {"by": {"token": token, "source": source, "member": "a", "note": ""}}

    assert rollout._format_author(record) == author
