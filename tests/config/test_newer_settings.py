"""The settings that a rollout may use only once all members support them."""

import pytest

from lb.config.validation.newer_settings import level_for_rollout

SITE = '[site.shop]\nhost = "shop.test"\ntls = false\nbackends = "127.0.0.1:9001"\n'


@pytest.mark.parametrize(
    ("settings", "level"),
    [
        ('plugins = { use = "headers", request.set.X-A = "{client}" }', 1),
        ('plugins = { use = "redirect", to = "https://other.test{path}?{query}" }', 1),
        ('plugins = { use = "headers", request.set.X-A = "${VALUE}" }', 2),
        ('plugins = { use = "headers", response.append.X-A = "{protocol}" }', 2),
        ('plugins = { use = "headers", response.set.X-A = "b", success_only = true }', 3),
        ('health = { path = "/" }', 1),
        ('health = { path = "/", protocol = "h2" }', 3),
        ('protocol = "h2"\nstream_age_max = "1h"', 3),
        ('health = { path = "/", close_streams = false }', 3),
        ('[upstream_defaults]\nstream_age_max = "1h"', 3),
        ('plugins = { use = "header_filter", deny.referer = "*spam*" }', 2),
        ('[plugins]\nuse = { use = "redirect_map", paths."/a" = "/b" }', 2),
    ],
)
def test_level(workdir, settings, level):
    config = workdir.load(SITE + settings, {"VALUE": "{header:x-b}"}).config
    assert level_for_rollout(SITE + settings, config) == level


def test_toml_1_1_needs_level_2(workdir):
    text = SITE + "timeouts = {\n  connect = '1s',\n}\n"

    assert level_for_rollout(text, workdir.load(text).config) == 2
