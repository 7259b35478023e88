"""The documented settings that need a restart are those that a reload leaves waiting."""

import re

from lb.config.display.diff import _needs_restart
from lb.config.display.key_docs import list_keys
from reference import restart_keys


def test_the_guide_has_the_current_list() -> None:
    text = restart_keys.PAGE.read_text()

    assert restart_keys.restart_list() in text, "run `make docs`"
    assert text == restart_keys.page(), "run `make docs`"


def test_the_list_agrees_with_a_reload() -> None:
    listed = set(re.findall(r"`(\w+\.\w+)`", restart_keys.restart_list()))
    waiting = {".".join(key.split(".")[:2]) for key in list_keys() if "." in key and _needs_restart(key)}

    assert "instance.cache_dir" in listed
    assert listed == waiting
