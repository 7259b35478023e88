"""No command lets untrusted text control the terminal."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote

import click
import pytest

from admin.dashboard_fixture import exchange
from cli.harness import run
from harness.admin_api import AdminHarness
from lb.cli.root import lb
from lb.cli.toolkit import admin_client
from lb.cli.toolkit.output import echo, echo_text, print_table
from lb.support.sanitize import sanitize, to_safe_json

FORGED = "a forged line"
EVIL = f"x\x1b]0;owned\x07\x1b[2J\x1b[31m\x9b2J\r\n{FORGED}\x85\u2028\u202e\u2066\u061c\U000e0041"
UNSAFE = re.compile("[^\n -~\u00a1-\U0010ffff]|[\u061c\u2028\u202e\u2066\U000e0041]")
ACTED_ON = {"state", "health", "role", "kind", "ts", "id", "member", "leader", "because_state"}

BACKEND = "app 127.0.0.1:9001"
TYPED = {
    **dict.fromkeys(("check", "config diff", "config show", "status"), ""),
    **dict.fromkeys(("reload", "upstream list", "cluster status", "cluster ok-to-stop"), ""),
    **dict.fromkeys(("cluster transfer-leader", "split list", "client list", "lock list", "events"), ""),
    **dict.fromkeys(("rollout status", "rollout confirm"), ""),
    **dict.fromkeys(("rollout rollback", "rollout detach", "plugin list", "slow", "tail"), ""),
    "dashboard": "",
    "notify test": "",
    **{f"backend {name}": BACKEND for name in ("add", "drain", "enable", "remove")},
    "backend set": f"{BACKEND} --weight 2",
    "backend override": f"{BACKEND} up",
    "backend list": "app",
    "upstream export": "app",
    "upstream reset": "app",
    "upstream switch": BACKEND,
    "deploy": "app 127.0.0.1:9009 --no-wait",
    "upstream remove": "nothing",
    "explain": "GET http://a.example/",
    "cluster add": "b 127.0.0.1:1",
    "cluster remove": "b",
    "backup": "backup.json",
    "restore": "backup.json --yes",
    "split set": "posts app=50%",
    "split reset": "posts",
    "maintenance on": "shop",
    "maintenance off": "shop",
    **{f"host {name}": "shop a.example" for name in ("add", "remove", "retry")},
    "host list": "",
    "cert list": "",
    "host show": "a.example",
    "host sync": "shop evil.toml",
    "cache purge": "--tag sale",
    "client block": "192.0.2.1",
    "client unblock": "192.0.2.1",
    "lock break": "job --yes",
    "rollout apply": "evil.toml",
}
# These print no instance data, stop the instance, or draw with `Line`, which uses the same
# escaping.
OTHERS = {
    *("demo", "run", "init", "completion", "version", "config schema", "config doc", "lock run"),
    *("plugin new", "plugin test", "top", "stop", "upgrade", "cluster migrate", "cluster cert"),
    *("cluster bootstrap", "cluster recover", "cluster bump-revision", "cluster replace-cookie-secret"),
    *("cluster keepalived", "docker", "hash-password", "compare", "import nginx"),
}


def commands(group: click.Group, path: tuple[str, ...] = ()) -> Iterator[str]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from commands(command, (*path, name))
        else:
            yield " ".join((*path, name))


def poisoned(plain: Any, name: str = "") -> Any:
    """Return a response with this text in every field that a third party could write."""
    match plain:
        case dict():
            return {key: poisoned(each, key) for key, each in plain.items()}
        case list():
            return [poisoned(each, name) for each in plain]
        case str() if name not in ACTED_ON:
            return plain + EVIL
        case _:
            return plain


def press_ctrl_c(_seconds: float) -> None:
    raise KeyboardInterrupt


def test_every_command_is_considered() -> None:
    assert isinstance(lb, click.Group)
    assert set(commands(lb)) == TYPED.keys() | OTHERS


@pytest.mark.parametrize("output", ["text", "json"])
def test_no_command_prints_untrusted_terminal_escapes(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch, output: str
) -> None:
    """Untrusted text also cannot hide output, reverse its direction, or add lines."""
    Path("evil.toml").write_text(f'[listener."{json.dumps(EVIL)[1:-1]}"]\nx = 1\n')
    assert admin_api.ask("PUT", "/v1/locks/job", {"owner": EVIL}).status < 300
    assert admin_api.ask("PUT", f"/v1/clients/192.0.2.9/block?note={quote(EVIL)}", {}).status < 300
    admin_api.instance.remembered.append(exchange(4, "/x", 502, "backend_reset"))
    monkeypatch.setattr("lb.cli.observe.requests.time", SimpleNamespace(sleep=press_ctrl_c))
    parse = admin_client._parse_json
    monkeypatch.setattr(admin_client, "_parse_json", lambda *response: poisoned(parse(*response)))
    repeated, wrong = 0, []
    for words, typed in TYPED.items():
        printed = run(*words.split(), *typed.split(), "-o", output, admin_api=admin_api)
        lines = printed.output.split("\n")
        repeated += FORGED in printed.output
        if UNSAFE.search(printed.output) or any(line.startswith(FORGED) for line in lines):
            wrong.append((words, printed.output))

    assert not wrong
    assert repeated > len(TYPED) / 3, "hardly anything that was written was printed"


def test_escaping_preserves_text_and_neutralizes_control_characters(
    capsys: pytest.CaptureFixture[str],
) -> None:
    echo(EVIL)
    print_table(["A", "B"], [[EVIL, "1"], ["b", "2"]])
    echo_text("a\tb\nc\n")
    first, head, row, other, *lines = capsys.readouterr().out.split("\n")

    assert first == sanitize(EVIL)
    assert len(head) == len(row) == len(other), "a table's columns stay where they are"
    assert lines == ["a\tb", "c", ""]
    assert sanitize("grün, 日本 and \U0001f600") == "grün, 日本 and \U0001f600"
    assert json.loads(to_safe_json({"a": EVIL}, indent=2)) == {"a": EVIL}
    assert not UNSAFE.search(to_safe_json([EVIL]))
