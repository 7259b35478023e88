"""
The JSON Schema for editors accepts valid configs and rejects common mistakes.

In addition, `ConfigDir.load` validates every config that a test loads, and `tests/project/test_docs.py`
validates every example in the documentation.
"""

import json
import tomllib
from dataclasses import fields
from pathlib import Path

import jsonschema_rs
import pytest

from config.harness import SMALLEST, schema_validator
from lb.config.display.key_docs import json_schema
from lb.config.plugins.discovery import discover_plugins
from lb.plugin.loader import load_plugin_class

CONF = Path(__file__).parents[2] / "conf"


def is_valid(text: str) -> bool:
    return schema_validator().is_valid(tomllib.loads(text))


def test_the_schema_is_a_valid_json_schema() -> None:
    jsonschema_rs.meta.validate(json.loads(json.dumps(json_schema())))


def test_the_bundled_configs_are_valid() -> None:
    files = list(CONF.rglob("*.toml"))

    assert files
    assert [each.name for each in files if not is_valid(each.read_text())] == []


def test_every_plugin_setting_is_described() -> None:
    definitions, bundled = json_schema()["$defs"], discover_plugins([], [])

    for name in bundled.names("plugin"):
        plugin = load_plugin_class(bundled.files["plugin", name].to_dict(), name)
        assert plugin.Config is not None
        for field in fields(plugin.Config):
            assert definitions[f"plugin.{name}"]["properties"][field.name]["description"]
    assert definitions["plugin.cors"]["properties"]["max_age"]["default"] == "10m"


@pytest.mark.parametrize(
    ("template", "right", "wrong"),
    [
        ("balance = '%s'", "least_requests", "fastest"),
        ("balance = '%s'", "${BALANCE}", "$BALANCE"),
        ("health.type = '%s'", "grpc", "udp"),
        ("health.expect = %s", "204", "'2xx'"),
        ("health.path = '%s'", "/up", "up"),
        ("hash_by = '%s'", "cookie:id", "uri"),
        ("hash_by = '%s'", "query:WOPISrc", "query:"),
        ("hash_load_factor = %s", "1.25", "125"),
        ("host_header = '%s'", "backend", "http://a"),
        ("protocol = '%s'", "h2", "h3"),
        ("panic_threshold = '%s'", "100%", "101%"),
        ("[upstream_defaults]\nbalance = '%s'", "weighted", "fastest"),
        ("[upstream.'%s']", "a.b", "a b"),
        ("[log]\noutput = '%s'", "stdout", "off"),
        ("[access_log]\nformat = '%s'", "combined", "text"),
        ("[cluster]\naddress = ':1'\nelection = '%s'", "${RULE}", "zab"),
        ("[cluster]\naddress = ':1'\nstore = '%s://a'", "etcd", "consul"),
        ("[listener.b]\naddress = ':1'\nerror_pages.%s = 'a'", "502", "200"),
        ("[listener.b]\naddress = ':1'\ntrusted_proxies = '%s'", "unix", "all"),
        ("[instance]\n'%s' = true", "watch", "*public_files"),
        ("[route.r]\nsplit_by = '%s'", "client_ip", "path"),
        ("[route.r]\nplugins = ['%s']", "compress", "gzip"),
        ("[route.r]\nplugins = { use = '%s' }", "compress", "gzip"),
        ("[route.r]\nplugins = [{ use = 'rate_limit', %s = '1/s' }]", "rate", "limit"),
        ("[route.r]\nplugins = [{ use = 'rate_limit', rate = %s }]", "'1/s'", "1"),
        ("[route.r]\nplugins = [{ use = 'rate_limit'%s }]", ", rate = '${RATE}', on_error = 'open'", ""),
        ("[route.r]\nplugins = [{ use = 'rate_limit', rate = '1/s', by = '%s' }]", "header:a", "ip"),
        ("[plugins]\nuse = { use = 'redirect', to = '/', status = %s }", "301", "200"),
        ("[plugins]\nuse = { use = 'compress', encodings = ['%s'] }", "br", "deflate"),
        ("[plugins]\nuse = { use = 'compress', levels.gzip = %s }", "9", "10"),
        ("[plugins]\nuse = { use = 'headers', response.%s = { a = 'b' } }", "set", "add"),
        ("[plugins]\nuse = { use = 'jwt', algorithms = '%s' }", "EdDSA", "none"),
    ],
)
def test_a_wrong_value_is_rejected(template: str, right: str, wrong: str) -> None:
    assert is_valid(SMALLEST + template % right)
    assert not is_valid(SMALLEST + template % wrong)


def test_other_names_are_valid_if_other_plugins_can_be_loaded() -> None:
    custom = "balance = 'mine'\n[route.r]\nplugins = ['mine', { use = 'mine', anything = 1 }]\n"

    assert not is_valid(SMALLEST + custom)
    assert is_valid(SMALLEST + custom + "[plugins]\ndirs = 'plugins'")
    assert is_valid("include = []" + SMALLEST + custom)
    assert is_valid("[upstream.app]\n" + custom)
