"""Config excerpts show the mistake and harmless values, but no secrets."""

import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from config.harness import ConfigDir
from lb.config.display.diff import diff
from lb.config.display.key_docs import render_config
from lb.config.load import load
from lb.config.source.redact import mask_values, value_if_safe_to_show
from lb.config.values.secrets import MATCH_CHARS_MIN, redact_text, reveal

MARK = "do-not-show-this-0123"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ('a = "b"', 'a = "*"'),
        ("a.'b c' = 'd'", "a.'b c' = '*'"),
        ('[a."b.c"]\n[[d]]  # e', '[a."b.c"]\n[[d]]  # *'),
        ("a = true\nb = 80\nc = 12345678", "a = true\nb = 80\nc = ********"),
        ('a = { b = "c", d = ["e", "f"], g = 1 }', 'a = { b = "*", d = ["*", "*"], g = 1 }'),
        ('a = [\n  "b",  # c\n  "d",\n]\ne = "f"', 'a = [\n  "*",  # *\n  "*",\n]\ne = "*"'),
        ('a = """b\nc = "d"\n"""\ne = 1', 'a = """*\n* * ***\n"""\ne = 1'),
        ('a = "${NAME}"\nb = "${NAME:-c}d"', 'a = "${NAME}"\nb = "***********"'),
        # Invalid TOML: the rest of the line could contain anything.
        ("a = b.c = d", "a = *** * *"),
        ("a = b,c=d", "a = *****"),
        ('a = "b"c"', 'a = "*"**'),
        ('a = "b', "a = **"),
        ('a = "b"\nc d', 'a = "*"\n* *'),
        ("a: b", "a: *"),
        ('a = ["b"\nc = "d"', 'a = ["*"\nc = "*"'),
        ('a = ["b"\n[c]\nd = 1', 'a = ["*"\n[c]\nd = 1'),
        ('a = """b\nc', 'a = """*\n*'),
        ("a = {b = c\nd = 1", "a = {b = *\nd = 1"),
    ],
)
def test_keys_are_kept_and_values_are_masked(text: str, shown: str) -> None:
    assert mask_values(text) == shown


OIDC = f'use = "oidc", issuer = "https://a.example", client_id = "x", cookie_secret = "{"x" * 32}"'
LINES = {
    "a plugin's secret": f'{{ {OIDC}, client_secret = "{MARK}", zzz = 1 }}',
    "the second of two": f'{{ use = "sticky", secret = ["{"x" * 32}", "{MARK}"], zzz = 1 }}',
    "a hash": f'{{ use = "basic_auth", users = {{ a = "$2b$04${MARK}" }}, zzz = 1 }}',
    "an invalid hash": f'{{ use = "basic_auth", users = {{ a = "{MARK}" }} }}',
    "a secret that is too short": f'{{ use = "sticky", secret = "{MARK[:9]}" }}',
    "a secret of two lines": f'{{ use = "sticky", secret = "{MARK}\\n{MARK}" }}',
    "a number": '{ use = "sticky", secret = 12345678901234567890 }',
    "an added header": f'{{ use = "headers", request = {{ set = {{ A = "{MARK}" }} }}, zzz = 1 }}',
    "a wrong header": f'{{ use = "headers", request = {{ set = {{ A = "{MARK}\\u0007" }} }} }}',
    "a password in a URL": f'{{ use = "forward_auth", url = "http://a:{MARK}@b/" }}',
    "a key in a URL": f'{{ use = "forward_auth", url = "ftp://b/?x=1&api_key={MARK}" }}',
    "a key for a file": f'[]\ntls.cert = """-----BEGIN KEY-----\n{MARK}"""',
    "a password of a backend": f'[]\n[upstream.b]\nbackends = ["http://a:{MARK}@b:1"]',
    "a comment": f'{{ use = "nothing" }}  # It was {MARK}',
    "no quotes": f'{{ use = "sticky", secret = {MARK} }}',
    "a quote too much": f'{{ use = "sticky", secret = "{MARK}"" }}',
    "a quote too few": f'{{ use = "sticky", secret = "{MARK} }}',
    "an invalid variable": f'{{ use = "sticky", secret = "a${{{MARK}" }}',
    "a default": f'{{ use = "sticky", secret = "${{NOPE}}${{X:-{MARK}}}" }}',
}


@pytest.mark.parametrize("line", LINES.values(), ids=LINES)
def test_no_error_shows_a_secret(workdir: ConfigDir, line: str) -> None:
    text = f'[upstream.app]\nbackends = []\n[listener.web]\naddress = ":1"\nplugins = {line}\n'
    output = "\n".join(map(str, workdir.errors(text)))

    assert output
    for piece in (MARK[:9], "1234567"):
        assert piece not in output


def test_mistake_is_shown_without_any_secret(workdir: ConfigDir) -> None:
    (problem,) = workdir.errors('[listener.web]\naddress = "8080"\ntls_min = "1.3"\n[upstream.a]\n')

    assert problem.source_line == 'address = "8080"'


@pytest.mark.parametrize(
    ("table", "line"),
    [
        ("route.a", 'plugins = ["request_id", { use = "rate_limit", rate = "100/s", zzz = 1 }]'),
        ("route.a", 'respond = { status = 308, location = "https://a.example/", zzz = 1 }'),
        ("upstream.b", 'backends = ["a:1", { address = "b:1", name = "b", zzz = 1 }]'),
        ("upstream.b", 'health = { path = "/up", interval = "2s", zzz = 1 }'),
        ("admin", 'tokens = { name = "ops", token = "<secret>", role = "read", zzz = 1 }'),
        ("admin", 'tokens = [{ name = "ops", tokn = "<secret>", role = "read" }]'),
        ("admin", 'tokens = { name = "a", token_file = "<secret>", role = "read", zzz = 1 }'),
        ("admin", 'tokens = { name = { a = "<secret>" }, role = "read" }'),
        ("upstream.b", 'root = "/srv/shop"'),
        ("upstream.b", 'root = { a = "<secret>" }'),
        ("upstream.b", 'pass = "<secret>"'),
        ("zzz", 'address = "<secret>${UNSET}"'),
        ("route.a", 'header = { x-key = "<secret>", "a b" = "<secret>" }'),
        ("route.a", 'plugins = { use = "zzz", secret = "<secret>" }  # <secret>'),
        ("upstream.b", 'health = { path = "/up?token=<secret>", zzz = 1 }'),
        ("route.a", 'respond = { status = 308, location = "https://a:<secret>@b/", zzz = 1 }'),
        ("upstream.b", 'health = { host = "<secret>", port = 1 } <secret>'),
    ],
)
def test_only_possible_secrets_are_masked(workdir: ConfigDir, table: str, line: str) -> None:
    target = 'upstream = "app"' if table == "route.a" and "respond" not in line else ""
    text = f"[{table}]\n{line.replace('<secret>', MARK)}\n{target}\n[upstream.app]\n"
    quoted = {each.source_line for each in workdir.errors(text) if each.line == 2}

    assert quoted == {line.replace("<secret>", "*" * len(MARK))}


@pytest.mark.parametrize("url", ["https://{}@b/", "a:{}@b:1", "https://a:{} x@b/", r"https://a:{}\u0040b/"])
def test_unusual_credentials_stay_masked(url: str) -> None:
    assert value_if_safe_to_show(("acme", "directory"), f'"{url.format(MARK)}"', {}, {}) is None


def test_shown_config_masks_added_headers_and_passwords(tmp_path: Path) -> None:
    def written(mark: str) -> str:
        return (
            f'[acme]\ndirectory = "https://a:{mark}@b.example/"\n'
            f'[upstream.app]\nbackends = []\nhealth.path = "/up?token={mark}"\n'
            '[listener.web]\naddress = ":1"\nupstream = "app"\n'
            f'[route.a]\nheader = {{ x-origin = "{mark}", x-canary = "1" }}\nupstream = "app"\n'
            "[plugins]\n"
            f'use = [{{ use = "headers", request = {{ set = {{ A = "{mark}" }} }},'
            ' response = { set = { B = "seen" } } }]\n'
        )

    file = tmp_path / "lb.toml"
    file.write_text(written(MARK))
    one = load(str(file), {}).config
    file.write_text(written(f"{MARK}-2"))
    other = load(str(file), {}).config

    text = render_config(one)
    assert MARK not in text
    assert "https://a:***@b.example/" in text
    assert "seen" in text
    assert 'x-canary = "1"' in text
    changes = "\n".join(diff(one, other).changed)
    assert re.findall(r"^\S+", changes, re.MULTILINE) == [
        "acme.directory",
        "plugins.use",
        "route.a.header.x-origin",
        "upstream.app.health.path",
    ]
    assert MARK not in changes


def test_a_secret_is_not_formatted_by_accident(tmp_path: Path) -> None:
    file = tmp_path / "lb.toml"
    file.write_text(
        f'[instance]\nname = "a"\n[acme]\nsecret = "{MARK}"\n[cluster]\naddress = ":1"\n'
        'members = { a = "127.0.0.1:1" }\n'
        f'secret = ["{MARK}-1", "{MARK}-2"]\nstore_password = "{MARK}"\n'
        f'[admin]\ntokens = {{ name = "a", token = "{MARK}", role = "admin" }}\n'
        '[listener.web]\naddress = ":2"\nupstream = "a"\n[upstream.a]\nbackends = []\n'
    )
    config = load(str(file), {}).config
    assert config.cluster is not None
    several = (config.acme.secret, config.cluster.secret, config.cluster.store_password)
    for each in (*several, *config.cluster.secret, config.admin.tokens[0].token, config):
        for output in (f"{each}", "%s %r" % (each, each), str(each), repr([each])):  # noqa: UP031
            assert MARK not in output
            assert "sha256" not in output
    assert reveal(config.acme.secret) == MARK
    assert config.cluster.secret[1].encode() == f"{MARK}-2".encode()


def test_secret_given_instead_of_its_file_name_is_not_echoed(workdir: ConfigDir) -> None:
    own = f'[admin]\ntokens = {{ name = "a", token_file = "{MARK}", role = "admin" }}\n'
    (problem,) = workdir.errors(f'{own}[listener.web]\naddress = ":1"\nupstream = "a"\n[upstream.a]\n')

    assert "looks like a secret" in problem.message
    assert "use token instead" in problem.hint
    assert MARK not in str(problem)


@pytest.mark.parametrize(
    ("message", "secrets", "shown"),
    [
        ("a token-of-one b", ["token-of-one"], "a *** b"),
        ("a token-of-two b", ["token-of-one", "token-of-two"], "a *** b"),
        ("a token-of-tw... b", ["token-of-one", "token-of-two"], "a ***... b"),
        ("a user:password@host b", ["password", "user:password@host"], "a *** b"),
        ("internal-db-password:80", ["internal-dns", "db-password"], "***:80"),
        ("a token-of-one-extra b", ["token-of-one", "unquoted-one-extra"], "a ***-extra b"),
        ("{client_ipp} is unknown", ["ip={client_ipp}"], "{client_ipp} is unknown"),
        ("token-of-one, token-of-one", ["token-of-one"], "***, ***"),
        ("a token-o b", ["token-of-one"], "a token-o b"),
        ("a short b", ["short", ""], "a short b"),
    ],
)
def test_secrets_are_redacted_in_a_message(message: str, secrets: list[str], shown: str) -> None:
    assert redact_text(message, secrets) == shown


@given(st.lists(st.text("ab", min_size=MATCH_CHARS_MIN, max_size=24), min_size=1, max_size=4), st.data())
def test_nothing_of_a_quoted_secret_remains(secrets: list[str], data: st.DataObject) -> None:
    """The secrets may be shortened, and may share their letters with each other and with the text before."""
    before = data.draw(st.text("ab", max_size=12))
    quoted = data.draw(st.lists(st.tuples(st.sampled_from(secrets), st.integers(MATCH_CHARS_MIN, 24))))
    message = before + "".join(secret[:length] for secret, length in quoted)

    redacted = redact_text(message, secrets)

    assert len(redacted.replace("*", "")) <= len(before)
    assert not quoted or redacted.endswith("*")


def test_repeated_and_similar_secrets_do_not_multiply_the_work() -> None:
    """Comparing each secret at each position would exceed the time limit of a test."""
    secrets = ["a" * 50_000] * 1_000 + [f"aaaaaaaa{number}" for number in range(10_000)]

    assert redact_text("a" * 100_000, secrets) == "***"


@pytest.mark.parametrize(
    ("message", "shown"), [("no secret", "no secret"), ("a bbbbbbbbb... c", "a ***... c")]
)
def test_long_secret_does_not_multiply_the_work_for_short_messages(message: str, shown: str) -> None:
    """Reading the whole secret for each message would exceed the time limit of a test."""
    secrets = ["b" * 10_000_000]

    assert {redact_text(message, secrets) for _ in range(1_000)} == {shown}


@pytest.mark.parametrize(
    "start", ['a = {\n  b = "c", secret = ', "a = { b = [\n1,\n], secret = ", 'b = "c" secret = ', "secret "]
)
@pytest.mark.parametrize("quotes", ['"""', "'''"])
def test_later_line_of_a_string_is_not_taken_for_a_key(start: str, quotes: str) -> None:
    assert "SEKRET" not in mask_values(f"{start}{quotes}\nSEKRET={quotes}, d = 3,\n}}")


def test_keys_of_an_inline_table_on_several_lines_stay_readable() -> None:
    text = 'a = {\n  status = 200, body = "hi",\n  b = 1,\n}\n[c]\n'

    assert mask_values(text) == text.replace("hi", "**")
