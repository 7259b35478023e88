"""`lb run` understands its options in the same way with and without click."""

import pytest

from lb.cli.instance.run import run
from lb.cli.plain_run import parse_plain_options


@pytest.mark.parametrize(
    "options", ["", "-c a.toml", "--config a.toml", "--config a.toml --fd 7", "-c --help"]
)
def test_plain_options_have_the_values_that_click_gives_them(options: str) -> None:
    values = run.make_context("run", options.split()).params

    assert parse_plain_options(options.split()) == (values.pop("config"), values.pop("fd"))
    assert not any(values.values())


@pytest.mark.parametrize("options", ["--help", "-c", "a.toml", "-c a.toml --listen :80", "--config a --fd x"])
def test_other_options_are_left_to_click(options: str) -> None:
    assert parse_plain_options(options.split()) is None
