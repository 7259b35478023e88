"""Files as people save them give the same config as clean ones, or an error that names the cause."""

import pytest
from click.testing import CliRunner

from config.harness import SMALLEST, ConfigDir
from lb.builtin.basic_auth.hashes import verify_password
from lb.cli.instance.hash_password import hash_password
from lb.config.files.list_files import parse_proxy_list
from lb.config.source.rollout import inline_includes
from lb.config.values.secrets import reveal, token_digest

SECRET = "0123456789abcdef" * 2
CLUSTER = SMALLEST + '[cluster]\naddress = "127.0.0.1:7000"\nmembers.a = "127.0.0.1:7000"\n'
CLUSTER = 'instance.name = "a"\n' + CLUSTER
TOKEN = SMALLEST + '[admin]\ntokens = [{ name = "a", role = "admin", token_file = "key" }]'
STICKY = SMALLEST + '[route.a]\nupstream = "app"\nplugins = { use = "sticky", secret_file = "key" }'
PHP = """
[site.a]
host = "*"
tls = false
protocol = "fastcgi"
backends = "127.0.0.1:9000"
fastcgi = { root = "/srv", env_file = "key" }
"""


def write_key(workdir: ConfigDir, content: str | bytes) -> None:
    (workdir.path / workdir.write(content, "key")).chmod(0o600)


def test_byte_order_mark_is_no_part_of_a_token_or_a_rollout(workdir: ConfigDir) -> None:
    write_key(workdir, f"\ufeff{SECRET}\r\n")
    assert workdir.load(TOKEN).config.admin.tokens[0].token == token_digest(SECRET)

    workdir.write("\ufeff[upstream.b]\r\n", "more.toml")
    assert "\n[upstream.b]\n" in inline_includes(workdir.write('\ufeffinclude = "more.toml"\r\n'))


def test_utf16_is_named_as_the_cause(workdir: ConfigDir) -> None:
    write_key(workdir, SECRET.encode("utf-16"))
    assert "not UTF-8" in workdir.errors(TOKEN)[0].message
    with pytest.raises(ValueError, match="not UTF-8"):
        parse_proxy_list("192.0.2.1\r\n".encode("utf-16"))


def test_proxy_list_takes_masks_comments_and_any_line_break() -> None:
    content = b"\xef\xbb\xbf10.0.0.0/255.0.0.0 # B\xfcro\r192.0.2.1;\r\n2001:db8::1"
    assert parse_proxy_list(content) == ("10.0.0.0/8", "192.0.2.1/32", "2001:db8::1/128")


@pytest.mark.parametrize(
    ("config", "remedy"),
    [(CLUSTER + 'secret_file = "key"', "rotate"), (STICKY, "rotate"), (TOKEN, "delete that line")],
    ids=["cluster", "plugin", "token"],
)
@pytest.mark.parametrize(
    "text",
    [f"# Managed by Puppet\n{SECRET}\n", f"{SECRET}\n  #old-secret-0123456789", "# Managed by Puppet\n\n"],
)
def test_comment_in_a_secret_file_is_refused(workdir: ConfigDir, config: str, remedy: str, text: str) -> None:
    write_key(workdir, text.encode())

    (problem,) = workdir.errors(config)

    assert "starts with #" in problem.message
    assert remedy in problem.hint
    assert SECRET not in str(problem)


def test_secret_may_start_with_a_hash_sign_if_that_is_unambiguous(workdir: ConfigDir) -> None:
    write_key(workdir, f"#{SECRET}\n\n")
    for setting in ('secret_file = "key"', f'secret = ["#{SECRET}", "x{SECRET}"]'):
        assert reveal(workdir.load(CLUSTER + setting).config.cluster.secret[0]) == f"#{SECRET}"


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ('A="two words"', "two words"),
        ("A='a \\\\ # b'", "a \\\\ # b"),
        (r'export A="a\"b\n" # Why.', r'a"b\n'),
        ('A=""', ""),
        ('A=a"b" # c', 'a"b" # c'),
        ("A=\"a'", "\"a'"),
        ('A="', '"'),
    ],
)
def test_env_file_loses_only_matching_outer_quotes(workdir: ConfigDir, line: str, value: str) -> None:
    write_key(workdir, f"\ufeff  # {'x' * 3000}\r\n{line}\r\n")

    loaded = workdir.load(PHP)

    assert {reveal(each.fastcgi.env["A"]) for each in loaded.config.route.values() if each.fastcgi} == {value}
    assert not any("guessed" in each for each in loaded.warnings)


def test_env_file_never_drops_quoted_spaces_in_silence(workdir: ConfigDir) -> None:
    write_key(workdir, 'A="a "')
    assert "line 1: a value cannot start or end with a space" in workdir.errors(PHP)[0].message


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("a = \u201cb\u201d", "curly quotes"),
        ("a =\u00a01", "invisible character U+00A0"),
        ("# Title\ra = 1\r", "line endings"),
        ("```toml\na = 1\n```", "code fence"),
        ("a = { b = 1\n[c]", "still open"),
        ("a = { b = 1,\n[c]", "still open"),
        ("a = {\n  b = 1\n  c = 2\n}", "a comma after the previous value"),
        ("// Title", 'start a comment with "#"'),
    ],
)
def test_toml_error_names_its_cause(workdir: ConfigDir, text: str, hint: str) -> None:
    assert hint in workdir.errors(text.encode())[0].hint


def test_byte_order_mark_is_no_part_of_a_piped_password() -> None:
    result = CliRunner().invoke(hash_password, input="\ufeffsecret\r\n".encode())
    assert verify_password(result.stdout.strip(), b"secret")
