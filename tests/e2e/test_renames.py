"""Starting with a data directory whose stored rollout uses old config keys."""

from __future__ import annotations

import signal
from pathlib import Path

from e2e.conftest import Make
from e2e.harness import until
from lb.config.rollout import ROLLOUT_FILE

CONFIG = '[listener.web]\naddress = "127.0.0.1:{port}"\nupstream = "app"\n[upstream.app]\n'


def contents(directory: Path) -> dict[Path, bytes]:
    return {each: each.read_bytes() for each in directory.rglob("*") if each.is_file()}


def test_old_keys_in_a_stored_rollout_stop_the_start_and_change_nothing(daemon: Make) -> None:
    one = daemon(CONFIG, workers=1).start()
    shared = CONFIG.replace("{port}", str(one.port)) + 'panic_threshold = "10%"\n'
    assert one.admin("/v1/rollouts", "POST", body={"config": shared}).status == 201
    stored = one.data_dir / ROLLOUT_FILE
    until(stored.exists, "the rollout is stored")
    one.send(signal.SIGTERM)
    assert one.wait() == 0
    current = stored.read_text()
    stored.write_text(current.replace("panic_threshold", "panic"))
    before = contents(one.data_dir)

    one.launch()

    assert one.wait() == 3
    assert str(stored) in one.log()
    assert '"panic" was renamed to "panic_threshold"' in one.log()
    assert contents(one.data_dir) == before

    stored.write_text(current)  # This is the repair that the error describes.
    one.start()
    assert one.admin("/v1/rollouts", "POST", body={"config": shared + "\n"}).status == 201
