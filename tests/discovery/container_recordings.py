"""The recordings that `record_containers` made of real daemons, and what each step must result in."""

import json
from pathlib import Path
from typing import Any

ENGINES = ("docker", "podman")
# The published ports of the containers that must be backends after each step.
EXPECTED_PORTS = {
    "start": {8001},
    "start unlabelled": {8001},
    "reload": {8001},
    "pause": set(),
    "unpause": {8001},
    "restart": {8001},
    "connect": {8001},
    "disconnect": {8001},
    "stop": set(),
    "start unhealthy": set(),
    "become healthy": {8002},
    "become unhealthy": set(),
    "remove": set(),
    "start slow": {8003},
    "begin to stop": set(),
    "kill": set(),
}


def load_steps(engine: str) -> dict[str, Any]:
    """Return a new copy of an engine's steps, by name."""
    text = Path(__file__).with_name(f"recorded-{engine}.json").read_text()
    return dict(json.loads(text)["steps"])
