"""Settings that many sites share are sent and built once."""

from dataclasses import replace

import orjson
import pytest

from harness.registries import new_registry
from harness.wire.proxy import Origin, Proxy, response, response_script
from lb.config.load import load
from lb.control.parsing.parser_process import loaded_config_from_dict, loaded_config_to_dict
from lb.ipc.snapshots.config_snapshot import CONFIG, SnapshotAssembler, SnapshotBuilder, SnapshotInputs

CRAWLERS = [f"*Crawler{number}*" for number in range(50)]
ADDRESSES = [f"192.0.2.{number}" for number in range(100, 150)]
CONFIG_TEXT = f"""
[site_defaults]
plugins = [
    {{ use = "header_filter", deny.user-agent = {CRAWLERS} }},
    {{ use = "ip_filter", deny = {ADDRESSES} }},
]
""" + "".join(f'[site.{name}]\nhost = "{name}.test"\ntls = false\nrespond.status = 204\n' for name in "abc")


@pytest.fixture
def loaded(tmp_path):
    (tmp_path / "lb.toml").write_text(CONFIG_TEXT)
    return load(str(tmp_path / "lb.toml"), {})


def test_the_controller_receives_and_keeps_one_copy(loaded):
    message = orjson.dumps(loaded_config_to_dict(replace(loaded, written=None)))
    config = loaded_config_from_dict(orjson.loads(message)).config

    assert message.count(b"Crawler49") == 2, "as written, and as validated"
    assert config.route == loaded.config.route
    assert len({id(config.route[name].plugins[0].values["deny"]) for name in "abc"}) == 1


def test_a_worker_receives_and_builds_one_copy(loaded):
    snapshot = SnapshotBuilder("test", "lb-0").build(SnapshotInputs(loaded.config, new_registry("a")), 1)
    delta = SnapshotAssembler().load(snapshot)
    uses = tuple(use for route in delta.config.routes for use in route.plugins)

    assert snapshot.parts[CONFIG].count(b"Crawler49") == 1
    assert len({id(each.settings) for each in uses}) == 2
    with Origin(response_script(response(b"ok"))) as origin, Proxy([origin]) as proxy:
        config = replace(proxy._plans, plugins=uses, code=delta.config.code)
        proxy.call(lambda: proxy.server.config.install(config, None, None, None, None, delta.sources))
        plugins = [each.plugin for each in proxy.server.config.plugins._plugins.values()]

        assert len(plugins) == 6
        assert len({id(each._rules._rules[0]) for each in plugins if each.name == "header_filter"}) == 1
        assert len({id(each._starts) for each in plugins if each.name == "ip_filter"}) == 1
