"""Reading nginx's files, and the sample URLs that they give."""

import tracemalloc

import pytest

from lb.nginx_import.importer import import_config
from lb.nginx_import.syntax.parser import load_config, parse_config
from lb.nginx_import.syntax.tree import NginxSyntaxError


def words(config):
    return [(each.name, *each.args) for each in config.root.walk()]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a /${b} /c;", [("a", "/${b}", "/c")]),
        ("a b#c; # d;", [("a", "b#c")]),
        ("a b}c d\u00a0e;", [("a", "b}c", "d\u00a0e")]),
        (r"""a "b;\"c" '\.d\\';""", [("a", 'b;"c', "\\.d\\")]),
        ('if ($a = "b") {}', [("if", "($a", "=", "b", ")")]),
        ("x_by_lua_block { a = '}' -- }\n b = [[}]] {} } deny all;", [("x_by_lua_block",), ("deny", "all")]),
    ],
)
def test_words_are_split_as_nginx_splits_them(text, expected):
    assert words(parse_config(text, "a.conf")) == expected


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("server {\nlisten 80\n}", "a.conf:2: this directive has no end"),
        ("\nserver {\nlisten 80;", "a.conf:2: this block is never closed"),
        ("a;\n}", 'a.conf:2: unexpected "}"'),
        ('a;\nb "c;', "a.conf:2: the file ends within this value"),
        ("root /a\nindex b;", "a.conf:1: root has too many arguments"),
        ("index a\ndeny all;", "a.conf:1: this directive swallows the rule"),
        ("proxy_pass;", "a.conf:1: proxy_pass lacks an argument"),
        ("a {" * 40, "blocks are nested"),
        pytest.param("\na" + "\nb" * 10_001, "a.conf:2: this directive has more than 10,000", id="arguments"),
        pytest.param("a " + "b" * 20_000 + ";", "a.conf:1: this value has more than 16,384", id="value"),
    ],
)
def test_bad_syntax_is_reported_with_its_line(text, error):
    with pytest.raises(NginxSyntaxError, match=error):
        parse_config(text, "a.conf")


def test_words_of_all_directives_are_limited(monkeypatch):
    monkeypatch.setattr("lb.nginx_import.syntax.parser.WORDS_MAX", 5)
    with pytest.raises(NginxSyntaxError, match=r"a\.conf:2: the config has more than 5 words"):
        parse_config("a b c;\nd e f;", "a.conf")


@pytest.mark.parametrize(
    ("form", "unit"),
    [("a %s;", "b"), ('a "%s";', "\\n"), ("a '%s';", "\\n"), ("a_by_lua_block { '%s'", "b"), ("%s;", " ")],
)
def test_long_token_needs_no_memory_for_each_character(form, unit):
    text = form % (unit * 200_000)
    tracemalloc.start()
    try:
        with pytest.raises(NginxSyntaxError):
            parse_config(text, "a.conf")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 3 * len(text)


def test_a_site_file_includes_from_the_main_directory_and_keeps_missing_includes(tmp_path):
    (tmp_path / "sites-enabled").mkdir()
    (tmp_path / "2.inc").write_text("second;")
    (tmp_path / "1.inc").write_bytes(b"\xef\xbb\xbf# caf\xe9\r\nfirst;\r\n")
    site = tmp_path / "sites-enabled/shop"
    site.write_text("include *.inc; include *.none; include gone/*.conf; include mime.types;")
    assert words(load_config(str(site))) == [("first",), ("second",), ("include", "gone/*.conf")]


def test_a_dump_supplies_its_own_includes():
    dump = (
        "nginx: the configuration file /n/nginx.conf syntax is ok\n"
        "# configuration file /n/nginx.conf:\nhttp { include sites/*; }\n\n"
        "# configuration file /n/sites/a:\n\nserver { }\n\n"
        "# configuration file /n/sites/old/b:\nnot_included;\n"
    )
    assert [each.place for each in parse_config(dump, "stdin").http.children] == ["sites/a:2"]


def test_include_loops_and_endless_files_are_refused(tmp_path):
    (tmp_path / "a.conf").write_text("include b.conf;")
    (tmp_path / "b.conf").write_text("\ninclude *.conf;")
    with pytest.raises(NginxSyntaxError, match=r"b\.conf:2: a\.conf is included in a loop"):
        load_config(str(tmp_path / "a.conf"))
    with pytest.raises(NginxSyntaxError, match="exceeds 16 MiB"):
        load_config("/dev/zero")


DUMP = "# configuration file /n/nginx.conf:\nhttp { include a; }\n\n# configuration file /n/a:\nserver { }\n"


@pytest.mark.parametrize(
    "text",
    [
        f"sudo: unable to resolve host web1\n{DUMP}",
        f"# Saved before the move; do not edit.\n\n{DUMP}",
        f"ann@web1:~$ cd /etc; sudo nginx -T\n[sudo] password for ann:\n{DUMP}",
        f"{DUMP}nginx: configuration file /n/nginx.conf test is successful\n",
        DUMP.replace("\n\n", "\n2027/01/08 10:00:00 [warn] 7#7: conflicting server name\n\n"),
        DUMP.replace("\n", " \r\n"),
        "".join(f"    {line}" for line in DUMP.splitlines(keepends=True)),
    ],
)
def test_a_dump_is_read_as_people_save_it(text):
    assert [each.place for each in parse_config(text, "dump.txt").http.children] == ["a:1"]


@pytest.mark.parametrize("end", ["root@web1:~# ", "[ann@web1 ~]$ exit\nlogout\n", "deny al"])
def test_text_after_a_dump_is_named_as_the_cause(end):
    with pytest.raises(NginxSyntaxError, match="the dump ends with text that is not a directive"):
        parse_config(DUMP + end, "dump.txt")


def test_the_empty_output_of_a_failed_dump_is_named_as_the_cause():
    with pytest.raises(NginxSyntaxError, match="run that as root"):
        import_config(parse_config("", "stdin"))


def test_a_dump_without_its_first_heading_is_refused():
    with pytest.raises(NginxSyntaxError, match=r"dump\.txt:3: a file of nginx -T begins here"):
        parse_config(DUMP.partition("\n")[2], "dump.txt")


@pytest.mark.parametrize(
    ("text", "cause"),
    [("# Shop\rserver { }\r", "CR alone"), ("server {\n\u00a0deny all; }", "no-break space")],
)
def test_damage_by_an_editor_is_named(tmp_path, text, cause):
    (tmp_path / "a.conf").write_bytes(text.encode())
    with pytest.raises(NginxSyntaxError, match=cause):
        load_config(str(tmp_path / "a.conf"))
