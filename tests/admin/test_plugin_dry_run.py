"""Plugin trial runs, which need no worker and no external service."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from lb.admin.plugin_dry_run import pop_request_changes, run_request_hooks
from lb.config.load import load
from lb.ipc.worker_config import build_worker_config

CONFIG = """
[listener.web]
address = "127.0.0.1:80"
plugins = [{ use = "forward_auth", url = "http://127.0.0.1:9/" }]
[route.a]
respond = { status = 204 }
plugins = [{ use = "ip_filter", deny = "10.0.0.0/8" }, { use = "maintenance" }, "request_id"]
"""


def test_plugins_run_until_the_first_one_responds(tmp_path: Path) -> None:
    path = tmp_path / "lb.toml"
    path.write_text(CONFIG)
    config = load(str(path), {}).config
    plans = build_worker_config(config, "a", "lb-1")
    uses = (*plans.listeners[0].plugins, *plans.routes[0].plugins)
    question: dict[str, Any] = {
        "uses": [(use.plugin, use.place, use.settings) for use in uses],
        "code": config.plugins.code,
        "request": {"head": "GET /x", "client": "192.0.2.1", "scheme": "http"}
        | dict.fromkeys(("listener", "route", "upstream"), ""),
    }

    said = {each["name"]: each["message"] for each in run_request_hooks(question)}
    question["request"]["client"] = "10.1.1.1"
    refused = list(run_request_hooks(question))[-1]

    assert said == {
        "forward_auth": "not evaluated, because it may call an external service",
        "ip_filter": "allows the request",
        "maintenance": "returns 503",
    }
    assert (refused["name"], refused["config_path"], refused["status"]) == ("ip_filter", "route.a", 403)


def test_request_changes_are_separated_from_the_results(tmp_path: Path) -> None:
    path = tmp_path / "lb.toml"
    path.write_text(CONFIG.replace('{ use = "maintenance" }', '{ use = "rewrite", strip_prefix = "/app" }'))
    config = load(str(path), {}).config
    uses = build_worker_config(config, "a", "lb-1").routes[0].plugins
    request = {"head": "GET /app/x", "client": "192.0.2.1", "scheme": "http"}
    job = {
        "uses": [(use.plugin, use.place, use.settings) for use in uses],
        "code": config.plugins.code,
        "request": request | dict.fromkeys(("listener", "route", "upstream"), ""),
    }

    results = list(run_request_hooks(job))
    changes = pop_request_changes(results)

    assert changes is not None
    assert changes["target"] == "/x"
    assert not any("changes" in each for each in results)
