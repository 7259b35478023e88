"""The tables of redirect_map: the files that people save, their mistakes, and how edits are noticed."""

import json

import pytest

from lb.builtin.redirect_map import rows as row_module
from lb.builtin.redirect_map.checks import attach_table
from lb.builtin.redirect_map.rows import RowError, build_table, parse_rows
from lb.config.display.diff import diff
from lb.config.files.redirect_tables import RedirectTables
from lb.config.sections.plugin_sections import PluginEntry
from lb.fs.safe_open import ProtectedFiles

SITE = '[site.shop]\nhost = "shop.test"\ntls = false\nbackends = "127.0.0.1:9001"\n'
WITH_FILE = SITE + 'plugins = { use = "redirect_map", file = "moved.map" }\nroute.api.path = "/api/"\n'


@pytest.mark.parametrize(
    "content",
    [
        b"/a /b",
        b"/a /b;\n",
        b"/a,/b",
        b"/a, /b,\n",
        b"/a ; /b;;\n;;;\n",
        b'"# moved, in May",\n,"/a","/b"\n',
        b"\t/a\t\t/b\t\n",
        "\u200b/a\u200d\xa0\u200e/b\u2060\n\ufeff/a /b\n".encode(),
        b"\xef\xbb\xbf/a\t/b ;\r\n\r\n",
        b"# caf\xe9\r/a /b; # caf\xe9\r",
        b"  \"/a\"   '/b';# why\n/a /b # again\n",
        b"map $uri $new\n{\n  /a /b;\n}\n",
        b'map $request_uri $new {\n  default "";\n  /a /b;\n}\n',
    ],
)
def test_files_as_people_save_them(content):
    assert build_table(parse_rows(content)) == {"/a": "/b"}


@pytest.mark.parametrize(
    ("line", "old", "new"),
    [
        ("/a,b /c;d", "/a,b", "/c;d"),
        ('/a "/b,301"', "/a", "/b,301"),
        ("/a /b,3010", "/a", "/b,3010"),
        ("/a,b;/c", "/a,b", "/c"),
        ('"/a,b",/c', "/a,b", "/c"),
        ('"/a:" "/b,";', "/a:", "/b,"),
        ("/a b\t/c", "/a b", "/c"),
        ('/a b,"/c d"', "/a b", "/c d"),
        ("/a\u200cb /c", "/a\u200cb", "/c"),
    ],
)
def test_paths_can_contain_separators_and_joiners(line, old, new):
    assert list(parse_rows(line.encode())) == [(old, new, 1)]


def test_rows_are_normalised():
    rows = '/café /süß#top\n"/a b" "/c d";\n/x//%79 https://other.test/x;v=1\n/chain /café\n'
    assert build_table(parse_rows(rows.encode())) == {
        "/café": "/s%C3%BC%C3%9F#top",
        "/a b": "/c%20d",
        "/x/y": "https://other.test/x;v=1",
        "/chain": "/caf%C3%A9",
    }


@pytest.mark.parametrize(
    ("content", "line", "message"),
    [
        (b"/a /b\n/half", 2, "only an old path and its target"),
        (b"/a,/b,301", 1, "only an old path and its target"),
        (b"/a /b,301", 1, "a status follows"),
        (b"/a\t/b;308;", 1, "a status follows"),
        (b"/a,/b;302", 1, "a status follows"),
        (b"/a /b?x=1,301,why", 1, "a status follows"),
        (b"/a: /b", 1, "ends with a separator"),
        (b"/a /b,", 1, "ends with a separator"),
        (b"/a,/b # why", 1, "has a space"),
        (b"/a,/b;/c", 1, "several separators"),
        (b"source\ttarget\n/a\t/b", 1, "title row"),
        (b"Old URL,New URL\n/a,/b", 1, "title row"),
        (b"Redirects 2024/25\n/a,/b", 1, "title row"),
        (b"http://shop.test/a,http://shop.test/b", 1, "scheme and host"),
        (b"a /b", 1, "must start with /"),
        (b"/a /b /c", 1, "only an old path and its target"),
        (b"/a /b\n/%61 /c", 2, "another target in line 1"),
        (b"/in /a\n/a /b?x\n/b /%61#y", 2, "loop"),
        (b"~^/a /b;", 1, "exact path"),
        (b"/a/* /b", 1, "exact path"),
        (b"default /b;", 1, "no default"),
        (b"include rows.map;", 1, "cannot include"),
        (b"/a?id=1 /b", 1, "no query"),
        (b"/100% /b", 1, "no valid request"),
        (b"/a //other.test", 1, "single /"),
        (b"/a /b$is_args", 1, "keep_query"),
        (b"/caf\xe9 /b", 1, "not UTF-8"),
        ("/a /b".encode("utf-16"), 1, "not UTF-8"),
    ],
)
def test_mistakes_name_their_line(content, line, message):
    with pytest.raises(RowError, match=message) as raised:
        build_table(parse_rows(content))
    assert raised.value.row.line == line


def test_rows_are_limited(monkeypatch):
    monkeypatch.setattr(row_module, "ROWS_MAX", 2)
    with pytest.raises(RowError, match="more than 2"):
        build_table(parse_rows(b"/a /x\n/b /x\n/c /x"))


def test_empty_file_must_be_confirmed(workdir):
    workdir.write("\n", "moved.map")
    [message] = workdir.messages(WITH_FILE)
    assert "is empty" in message
    workdir.write("# Nothing has moved.\n", "moved.map")
    assert list(workdir.load(WITH_FILE).config.plugins.tables.values()) == ["{}"]


def test_entry_needs_a_table_and_inline_mistakes_have_a_position(workdir):
    assert "no redirect" in workdir.messages(SITE + 'plugins = "redirect_map"')[0]
    [message] = workdir.messages(SITE + '[[site.shop.plugins]]\nuse = "redirect_map"\npaths."/a" = "b"')
    assert message.startswith("7:")


def test_edit_is_a_change_and_routes_share_the_table(workdir):
    workdir.write("/a /b\n", "moved.map")
    old = workdir.load(WITH_FILE).config
    workdir.write("/a /c\n", "moved.map")
    loaded = workdir.load(WITH_FILE)
    new = loaded.config
    assert f"{workdir.path}/moved.map" in loaded.files, "it is watched"
    assert list(map(json.loads, new.plugins.tables.values())) == [{"/a": "/c"}]
    assert diff(old, new).changed == [f"redirect_map file {workdir.path}/moved.map has new content"]


def test_rollout_cannot_publish_a_private_file(tmp_path):
    (file := tmp_path / "private").write_text("/a /secret\n")
    file.chmod(0o600)
    entry = PluginEntry(use="redirect_map").model_copy(update={"values": {"paths": {}, "file": str(file)}})
    [error] = attach_table(entry, (), RedirectTables(ProtectedFiles([])))
    assert "readable" in error.message
