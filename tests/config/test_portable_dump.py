"""The dump for `lb config diff` omits unused keys, and still describes the same config."""

from typing import Any

import orjson
import pytest

from lb.config.display.portable_dump import dump_portably
from lb.config.sections.schema import Config

KEYS = ("automatic", "close_streams", "stream_age_max", "importance")


def config_with(upstream: dict[str, Any], defaults: dict[str, Any], route: dict[str, Any]) -> Config:
    plain = {"backends": ["127.0.0.1:8000"], "health": {"path": "/"}}
    return Config.model_validate(
        {
            "upstream_defaults": defaults,
            "upstream": {"app": plain | upstream, "other": plain},
            "route": {"all": {"upstream": "app"} | route},
        }
    )


@pytest.mark.parametrize(
    ("upstream", "defaults", "route", "used"),
    [
        ({}, {}, {}, []),
        ({"limits": {"automatic": True}}, {"limits": {"automatic": False}}, {}, ["automatic"]),
        ({"health": {"path": "/", "close_streams": True}}, {}, {}, ["close_streams"]),
        ({"stream_age_max": "0s"}, {"stream_age_max": "1h"}, {}, ["stream_age_max"]),
        ({}, {}, {"importance": "high"}, ["importance"]),
    ],
)
def test_only_keys_in_use_are_dumped(
    upstream: dict[str, Any], defaults: dict[str, Any], route: dict[str, Any], used: list[str]
) -> None:
    config = config_with(upstream, defaults, route)

    dump = dump_portably(config)

    assert [key for key in KEYS if f'"{key}"' in dump] == used
    assert Config.model_validate(orjson.loads(dump)).model_dump() == config.model_dump()
