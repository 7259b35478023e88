"""`[admin]`: tokens, TLS, and which addresses need them."""

from hashlib import sha256
from pathlib import Path

import pytest
import trustme

from config.harness import SMALLEST, ConfigDir
from lb.config.display.diff import diff
from lb.config.display.key_docs import render_config
from lb.config.sections.schema import Config
from lb.config.values.secrets import ALLOW_REDACTED, read_secret_file
from lb.control.parsing.parser_process import loaded_config_from_dict, loaded_config_to_dict
from lb.control.reload.reloader import keep_restart_only_settings

TOKEN = "0123456789abcdef0123456789abcdef"
DIGEST = "sha256:" + sha256(TOKEN.encode()).hexdigest()
OPS = f'tokens = [{{ name = "ops", token = "{TOKEN}", role = "admin" }}]\n'
TLS = 'tls = { cert = "a.pem", key = "a.key" }\nclient_ca = "ca.pem"\n'


def certificate(workdir: Path) -> None:
    ca = trustme.CA()
    cert = ca.issue_cert("lb.example")
    ca.cert_pem.write_to_path(str(workdir / "ca.pem"))
    cert.private_key_pem.write_to_path(str(workdir / "a.key"))
    (workdir / "a.key").chmod(0o600)
    (workdir / "a.pem").write_bytes(b"".join(each.bytes() for each in cert.cert_chain_pems))


def test_only_the_digest_of_a_token_is_stored(workdir: ConfigDir) -> None:
    (token,) = workdir.load(f"{SMALLEST}[admin]\n{OPS}").config.admin.tokens

    assert (token.name, token.role, token.token) == ("ops", "admin", DIGEST)
    assert DIGEST not in repr(token)


def test_digest_can_be_given_instead_of_the_token(workdir: ConfigDir) -> None:
    text = f'{SMALLEST}[admin]\ntokens = {{ name = "ops", token = "{DIGEST}", role = "read" }}'

    loaded = workdir.load(text)

    assert loaded.config.admin.tokens[0].token == DIGEST
    assert loaded.warnings == ()


def test_token_file_may_disappear_after_it_was_read(
    workdir: ConfigDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Many tools replace a file by deleting and recreating it."""
    path = workdir.write(f"{TOKEN}\n", "ops.token")

    def read(name: str, protected: None, bytes_max: int) -> str:
        text = read_secret_file(name, protected, bytes_max)
        Path(name).unlink()
        return text

    monkeypatch.setattr("lb.config.files.secret_files.read_secret_file", read)
    text = f'{SMALLEST}[admin]\ntokens = {{ name = "ops", token_file = "{path}", role = "read" }}'
    assert workdir.load(text).config.admin.tokens[0].token == DIGEST


def test_token_from_a_file_and_from_the_environment(workdir: ConfigDir) -> None:
    workdir.write(f"{TOKEN}\n", "conf.d/ops.token")
    text = f"""{SMALLEST}
    [admin]
    tokens = [
      {{ name = "ops", token_file = "conf.d/ops.token", role = "admin" }},
      {{ name = "agent", token = "${{AGENT}}", role = "register", upstreams = "app", networks = "::1" }},
    ]
    """
    loaded = workdir.load(text, {"AGENT": "agent-0123456789"})
    ops, agent = loaded.config.admin.tokens

    passed_on = str(loaded_config_to_dict(loaded))
    assert TOKEN not in passed_on
    assert "agent-0123456789" not in passed_on
    assert ops.token == DIGEST
    assert agent.upstreams == ["app"]
    assert loaded.warnings == (
        f"{workdir.path}/conf.d/ops.token is world-readable: restrict it with `chmod o=`",
    )


@pytest.mark.parametrize(
    ("tokens", "messages"),
    [
        ('{ token = "x", role = "read" }', ["2:1 a token requires name"]),
        ('{ name = "o", token = "x" }', ["2:1 a token requires role"]),
        ('{ name = "o", role = "read" }', ['2:10 token "o" has neither token nor token_file']),
        ('{ name = "o", token = "", role = "read" }', ['2:10 token "o" has neither token nor token_file']),
        (
            '{ name = "o", token = "x", role = "root" }',
            ['2:44 "root" is not one of read, register, deploy, write, admin'],
        ),
        (
            '{ name = "o", token = "x", role = "register" }',
            ["2:44 a register token requires at least one upstream or site"],
        ),
        (
            '{ name = "o", token = "x", role = "read", upstreams = ["app"] }',
            ["2:64 a token with role read cannot be restricted to upstreams"],
        ),
        (
            '[{ name = "o", token = "x", role = "read" }, { name = "o", token = "y", role = "read" }]',
            ['2:64 "o" is listed twice'],
        ),
        (
            '[{ name = "o", token = "0123456789abcdef", role = "read" },'
            ' { name = "p", token = "0123456789abcdef", role = "read" }]',
            ['2:70 "p" has the same token as "o"'],
        ),
        (
            '{ name = "o", token = "a b", role = "read" }',
            ["2:32 a token must contain only ASCII characters and no spaces"],
        ),
        ('{ name = "o", token = "sha256:12", role = "read" }', ["2:32 this is not a valid SHA-256 digest"]),
        (
            '{ name = "o", token = "***", role = "read" }',
            ["2:32 *** is the placeholder for a redacted secret"],
        ),
        (
            '{ name = "o", token = "x", token_file = "y", role = "read" }',
            ["2:50 the token must be set either inline or in a file, not both"],
        ),
        ('{ name = "o", token_file = "none", role = "read" }', ["2:37 {directory}/none: no such file"]),
        ('"x"', ['2:10 "x" is not a table']),
    ],
)
def test_invalid_tokens_are_rejected(workdir: ConfigDir, tokens: str, messages: list[str]) -> None:
    found = workdir.messages(f"[admin]\ntokens = {tokens}\n{SMALLEST}")

    assert found == [each.replace("{directory}", str(workdir.path)) for each in messages]


@pytest.mark.parametrize(("role", "action"), [("register", "register backends in"), ("deploy", "deploy to")])
def test_questionable_tokens_cause_warnings(workdir: ConfigDir, role: str, action: str) -> None:
    text = f"""{SMALLEST}
    [admin]
    tokens = {{ name = "o", token = "{"t" * 16}", role = "{role}", upstreams = "elsewhere", networks = [] }}
    """
    assert workdir.load(text).warnings == (
        f"admin.tokens: o may {action} upstream elsewhere, which is not defined",
    )


@pytest.mark.parametrize("secret", [' = "fifteen-letters"', '_file = "short"'])
@pytest.mark.parametrize(
    "table",
    [
        '[[admin.tokens]]\nname = "o"\nrole = "read"\ntoken',
        '[instance]\nname = "a"\n[cluster]\naddress = ":7000"\nmembers.a = "10.0.0.1:7000"\nsecret',
    ],
)
def test_a_short_token_or_cluster_secret_is_an_error(workdir: ConfigDir, table: str, secret: str) -> None:
    (workdir.path / "short").write_text("fifteen-letters\n")

    [error] = workdir.errors(f"{SMALLEST}\n{table}{secret}")

    assert "shorter than 16 characters" in error.message
    assert "fifteen-letters" not in repr(error)


@pytest.mark.parametrize("address", ["0.0.0.0:9900", ":9900", "10.0.0.1:9900", "[2001:db8::1]:9900"])
def test_non_local_address_requires_tls_and_tokens(workdir: ConfigDir, address: str) -> None:
    certificate(workdir.path)
    head = f'[admin]\naddress = "{address}"\n'
    for missing, rest in (("tls", OPS), ("tokens", TLS), ("tls", "")):
        (problem,) = workdir.errors(f"{head}{rest}{SMALLEST}")
        assert problem.message == "an admin address that other machines can reach requires TLS and tokens"
        assert (problem.line, missing in problem.hint) == (2, True)
    assert workdir.load(f"{head}{OPS}{TLS}{SMALLEST}").config.admin.tls is not None


def test_invalid_token_is_not_also_reported_as_missing(workdir: ConfigDir) -> None:
    """One run reports all errors, but no follow-on errors."""
    certificate(workdir.path)
    text = f'[admin]\naddress = ":9900"\ntokens = [{{ name = "o" }}]\n{TLS}{SMALLEST}'

    assert workdir.messages(text) == ["3:11 a token requires role"]


def test_unix_socket_does_not_support_tls(workdir: ConfigDir) -> None:
    certificate(workdir.path)
    found = workdir.messages(f'[admin]\naddress = "unix:/run/a.sock"\n{TLS}{SMALLEST}')

    assert found == ["3:7 TLS is not supported when the admin address is a Unix socket"]


def test_certificates_are_validated(workdir: ConfigDir) -> None:
    certificate(workdir.path)
    (workdir.path / "a.key").write_text("none")
    (workdir.path / "ca.pem").write_text("none")

    messages = workdir.messages(f"[admin]\n{TLS}{SMALLEST}")

    assert messages == [
        f"2:31 {workdir.path}/a.key contains no PEM private key",
        f"3:13 {workdir.path}/ca.pem contains no PEM certificates",
    ]


def test_tokens_are_shown_as_stars_and_passed_on_as_digests(workdir: ConfigDir) -> None:
    loaded = workdir.load(f"{SMALLEST}[admin]\n{OPS}")

    shown = render_config(loaded.config) + loaded.config.model_dump_json()
    assert TOKEN not in shown
    assert DIGEST not in shown
    assert 'token = "***"' in shown
    # Only the file's own text, which an upgrade loads again, has a token that was written there.
    assert TOKEN not in str({**loaded_config_to_dict(loaded), "written": None})
    assert loaded_config_from_dict(loaded_config_to_dict(loaded)).config == loaded.config


def test_masked_running_config_can_be_compared(workdir: ConfigDir) -> None:
    """`lb config diff` sees the file's tokens, but the running ones are masked."""
    config = workdir.load(f"{SMALLEST}[admin]\n{OPS}").config
    shown = [config.model_dump(mode="json") for _ in range(2)]

    running, wanted = (Config.model_validate(each, context=ALLOW_REDACTED) for each in shown)

    assert not diff(running, wanted)


def test_tokens_change_at_a_reload_and_tls_at_a_restart(workdir: ConfigDir) -> None:
    certificate(workdir.path)
    old = workdir.load(f"{SMALLEST}[admin]\n{OPS}").config
    new = workdir.load(f"{SMALLEST}[admin]\n{OPS.replace(TOKEN, f'x{TOKEN}')}{TLS}").config

    changes = diff(old, new)
    effective = keep_restart_only_settings(old, new)

    assert changes.changed == ["admin.tokens ops: token changed"]
    restarts = [each.partition(" ")[0] for each in changes.needs_restart]
    assert restarts == ["admin.tls", "admin.client_ca"]
    assert (effective.admin.tls, effective.admin.tokens) == (None, new.admin.tokens)
    assert TOKEN not in str(changes)
    assert "sha256" not in str(changes)


def test_added_and_removed_tokens_are_named(workdir: ConfigDir) -> None:
    def tokens(*roles: str) -> Config:
        listed = ", ".join(
            f'{{ name = "t{index}", token = "{TOKEN}{index}", role = "{role}" }}'
            for index, role in enumerate(roles)
        )
        return workdir.load(f"{SMALLEST}[admin]\ntokens = [{listed}]\n").config

    assert diff(tokens("read"), tokens("read", "admin")).changed == ["admin.tokens + t1"]
    assert diff(tokens("read", "admin"), tokens("read")).changed == ["admin.tokens - t1"]
    assert diff(tokens("read"), tokens("write")).changed == ['admin.tokens t0.role "read" -> "write"']
    assert diff(tokens("read"), tokens("read")).changed == []


@pytest.mark.parametrize("other", [OPS, 'address = "unix:/run/a.sock"'])
def test_trust_local_users_is_rejected_where_it_has_no_effect(workdir: ConfigDir, other: str) -> None:
    [message] = workdir.messages(f"{SMALLEST}[admin]\ntrust_local_users = true\n{other}")

    assert "trust_local_users has no effect" in message
