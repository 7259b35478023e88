"""Documentation of config keys, and the config files that Accord generates."""

import re
import tomllib
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from config.harness import SMALLEST, ConfigDir
from harness.for_each import for_each
from lb.config.display import toml_writer
from lb.config.display.key_docs import describe_key, json_schema, list_keys, render_config
from lb.config.display.reference import render_page
from lb.config.display.sample_config import read_sample_config
from lb.errors import OperatorError

FULL = (
    SMALLEST
    + """
    [instance]
    name = "a"
    workers = 2
    data_dir = "/var/lib/lb"
    [admin]
    hosts = ["lb.example"]
    [access_log]
    format = "{client} \\"q\\" \\\\"
    [upstream.other]
    health = { path = "/h", body = "a\\nb" }
    backends = []
    [upstream."dotted.name"]
    backends = [{ address = "a:1", name = "n", weight = 0, backup = true }]
    [route.a]
    header = { x-y = "$${x}" }
    upstream = { app = "99.5%", other = "0.5%" }
    [route.b]
    path = '~^/x/\\d+$'
    respond = { status = 308, location = "https://a/" }
    """
)


@for_each("key", list_keys())
def test_every_key_is_described(key: str) -> None:
    text = describe_key(key)

    assert key.rpartition(".")[2] in text.split("\n")[0]
    assert len(text.split("\n")[1]) > 10
    assert "None" not in text
    assert "type:" in text or "keys:" in text


def test_description_of_a_key() -> None:
    assert describe_key("listener.timeouts.idle") == (
        "listener.timeouts.idle\n  How long an idle keep-alive connection stays open between"
        ' requests.\n  type: duration, such as "250ms", "2s", "5m" or "1h"\n  default: "75s"'
    )
    assert describe_key("listener.web.timeouts.idle") == describe_key("listener.timeouts.idle")
    assert describe_key("listener.web.timeouts") == describe_key("listener.timeouts")
    assert "Not yet supported" in describe_key("upstream.api.backends.ttl")
    assert "Changing this key requires a restart." in describe_key("instance.workers")
    assert "listener" in describe_key("")


@pytest.mark.parametrize(
    ("key", "hint"),
    [
        ("listner", 'did you mean "listener"?'),
        ("idle", "listener.timeouts.idle"),
        ("pth", "did you mean route.path or upstream.health.path or site."),
        ("listener.timeouts.idle.x", "lb config doc"),
        ("zzz", "lb config doc"),
        ("basic_auth", 'in a route, use a plugin: plugins = [{ use = "basic_auth"'),
        ("upstream.app.servers", "in an upstream, write backends"),
    ],
)
def test_unknown_key_has_no_description(key: str, hint: str) -> None:
    with pytest.raises(OperatorError) as raised:
        describe_key(key)
    assert hint in raised.value.hint


def test_shown_config_can_be_loaded(workdir: ConfigDir) -> None:
    config = workdir.load(FULL).config

    assert workdir.load(render_config(config)).config == config
    assert 'address = ["0.0.0.0:8080"]' in render_config(config)


def test_the_json_schema() -> None:
    schema = json_schema()
    listener = schema["$defs"]["Listener"]

    assert listener["additionalProperties"] is False
    assert listener["required"] == ["address"]
    address = listener["properties"]["address"]["anyOf"]
    assert [each["type"] for each in address] == ["string", "array"]
    assert schema["$defs"]["Upstream"]["properties"]["panic_threshold"]["default"] == "30%"
    assert "include" in schema["properties"]


def test_only_the_instance_name_defaults_to_the_host_name() -> None:
    assert "the host name" in describe_key("instance.name")
    assert "the host name" not in describe_key("route.cache.ignore_query")


# --- The sample -------------------------------------------------------------------------------


def test_the_sample_loads(workdir: ConfigDir) -> None:
    assert workdir.load(read_sample_config()).warnings == ()


def test_the_sample_becomes_an_https_site_as_its_comment_says(workdir: ConfigDir) -> None:
    text = read_sample_config().replace('host = "*"', 'host = "example.com"')
    text = re.sub(r"^(tls = false|\[listener\.web\]|address = ).*\n", "", text, flags=re.MULTILINE)

    loaded = workdir.load(text)

    assert loaded.warnings == ()
    assert loaded.config.listener.keys() == {"http", "https"}


def test_the_sample_is_short_and_its_commented_keys_are_valid(workdir: ConfigDir) -> None:
    text = read_sample_config()

    loaded = workdir.load(re.sub(r"^# (?=\w+ = |\[)", "", text, flags=re.MULTILINE))

    assert len(text.splitlines()) <= 24
    assert loaded.warnings == ()
    assert loaded.config.upstream.keys() == {"app", "app.api"}
    assert loaded.config.upstream["app"].balance == "auto"


def test_the_sample_is_found_in_a_wheel(workdir: ConfigDir, monkeypatch: pytest.MonkeyPatch) -> None:
    workdir.write("# from the wheel", "lb/_conf/lb.toml")
    missing = workdir.path / "missing"
    monkeypatch.setattr(
        "lb.config.display.sample_config._SAMPLE_PATHS", (workdir.path / "lb" / "_conf" / "lb.toml", missing)
    )
    assert read_sample_config() == "# from the wheel"
    monkeypatch.setattr("lb.config.display.sample_config._SAMPLE_PATHS", (missing,))
    with pytest.raises(OperatorError, match="is missing"):
        read_sample_config()


# --- Writing TOML -----------------------------------------------------------------------------

TEXT = st.text(st.characters(codec="utf-8"), max_size=10)
VALUES = st.recursive(
    st.one_of(TEXT, st.booleans(), st.integers(-(2**63), 2**63 - 1)),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=8,
)


@pytest.mark.slow
@given(st.dictionaries(TEXT, st.dictionaries(TEXT, VALUES, max_size=4), max_size=4))
def test_written_toml_round_trips(tree: dict[str, Any]) -> None:
    read = tomllib.loads(toml_writer.dumps(tree))

    assert _unescaped(read) == {key: table for key, table in tree.items() if table}


def _unescaped(tree: Any) -> Any:
    match tree:
        case dict():
            return {_unescaped(key): _unescaped(each) for key, each in tree.items()}
        case list():
            return [_unescaped(each) for each in tree]
        case str():
            return tree.replace("$${", "${")
        case _:
            return tree


def test_key_reference_names_every_key() -> None:
    """A key that is described under another table is named too, itself or by its nested table."""
    parts = [part.partition("\n") for part in render_page().split("\n## ")]
    sections = {title.strip("`[]").replace(".NAME", ""): text for title, _, text in parts}

    for key in (each for each in list_keys() if each not in sections):
        table = max((each for each in sections if key.startswith(f"{each}.")), key=len)
        name = key.removeprefix(f"{table}.")
        text = sections[table] + (sections["upstream"] if table.startswith("site") else "")
        assert f"`{name}`" in text or f" `{name.partition('.')[0]}`," in text, key


def test_key_reference_has_an_example_in_each_section() -> None:
    """`test_example_configs_are_valid_as_written` loads them."""
    for title, text in re.findall(r"^## `(.+?)`(.*?)(?=^## |\Z)", render_page(), re.MULTILINE | re.DOTALL):
        name = re.escape(title.strip("[]")).replace("NAME", r"\w+")

        assert re.search(rf"```toml[^`]*\n(\[{name}\]|{name} =)", text), f"add {title} to SECTION_EXAMPLES"


def test_key_reference_has_one_anchor_for_each_key() -> None:
    page = (Path(__file__).resolve().parents[2] / "docs/reference/config.md").read_text()

    anchors = re.findall(r'<a id="([^"]+)">', page) + re.findall(r"^## `(\w+)`", page, re.MULTILINE)

    assert sorted(anchors) == sorted(list_keys()), "make docs"
