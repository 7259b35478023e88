"""The text of a rollout is checked before it reaches the TOML parser."""

import pytest
import tomli

from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.endpoints.rollouts import _strip_instance_sections
from lb.config.source.toml_positions import PATH_PARTS_MAX

LONG_KEY = ".".join("a" * (PATH_PARTS_MAX + 1))


def test_a_long_key_is_refused_without_parsing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Parsing many such keys would hold up the controller until the supervisor kills it."""
    monkeypatch.setattr(tomli, "loads", lambda _: pytest.fail("the text was parsed"))

    with pytest.raises(ApiProblem, match="a key must not have more than"):
        _strip_instance_sections(f"{LONG_KEY} = 1\n", "lb.toml")


def test_a_value_may_look_like_a_long_key() -> None:
    text = f'[route.r]\nrespond = {{ body = "{LONG_KEY}" }}\n'

    assert _strip_instance_sections(text, "lb.toml") == (text, [])
