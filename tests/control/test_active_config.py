"""The active config and its generations."""

from pathlib import Path

from lb.config.load import load
from lb.control.reload.active_config import ActiveConfig


def test_next_generation_of_the_same_config_is_not_serialised_again(tmp_path: Path) -> None:
    path = tmp_path / "lb.toml"
    path.write_text('[listener.web]\naddress = ":8080"\n[upstream.app]\nbackends = ["10.0.0.1:80"]\n')
    first = ActiveConfig(load(str(path), {}), 1, str(path), 0.0)

    assert first.next_generation(first.loaded, 1.0, "").config_json is first.config_json
