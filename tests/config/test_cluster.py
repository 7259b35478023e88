"""`[cluster]`: members and peer authentication."""

from pathlib import Path

import pytest
import trustme

from config.harness import SMALLEST, ConfigDir
from lb.config.display.diff import diff
from lb.config.display.key_docs import describe_key, render_config
from lb.config.sections.store import StoreLocation, parse_store_url
from lb.control.parsing.parser_process import loaded_config_from_dict, loaded_config_to_dict
from lb.control.reload.reloader import keep_restart_only_settings

MEMBERS = 'members = { a = "10.0.0.1:9901", b = "10.0.0.2:9901", c = "lb-c.example:9901" }\n'
LONG = "0123456789abcdef0123456789abcdef"
GROUP = f'[cluster]\naddress = "10.0.0.1:9901"\n{MEMBERS}'
TRUSTING = "[admin]\ntrust_local_users = true\n"  # A cluster on loopback then needs no secret.
NODE = '[instance]\nname = "a"\n'


def certificate(workdir: Path, *names: str) -> None:
    ca = trustme.CA()
    cert = ca.issue_cert(*names)
    ca.cert_pem.write_to_path(str(workdir / "ca.pem"))
    cert.private_key_pem.write_to_path(str(workdir / "a.key"))
    (workdir / "a.key").chmod(0o600)
    (workdir / "a.pem").write_bytes(b"".join(each.bytes() for each in cert.cert_chain_pems))


TLS = 'tls = { cert = "a.pem", key = "a.key", ca = "ca.pem" }\n'


def test_valid_cluster_section(workdir: ConfigDir) -> None:
    cluster = workdir.load(f'{SMALLEST}{NODE}{GROUP}secret = "{LONG}"\n').config.cluster

    assert cluster is not None
    assert cluster.address == "10.0.0.1:9901"
    assert list(cluster.members) == ["a", "b", "c"]
    assert (cluster.join, cluster.role, cluster.voters) == ([], "auto", 3)
    assert (cluster.security, cluster.secret) == ("secret", (LONG,))
    assert LONG not in repr(cluster)


def test_instance_missing_from_members_is_told_about_its_name(workdir: ConfigDir) -> None:
    cluster = f'[cluster]\naddress = ":9901"\n{MEMBERS}secret = "{LONG}"\n'

    (problem,) = workdir.errors(f'{SMALLEST}[instance]\nname = "web1"\n{cluster}')

    assert problem.hint.startswith("set instance.name to this machine's name in members")


def test_default_is_a_single_member_cluster(workdir: ConfigDir) -> None:
    assert workdir.load(SMALLEST).config.cluster is None


@pytest.mark.parametrize(
    ("text", "messages"),
    [
        ("[cluster]", ["1:2 [cluster] requires address"]),
        (
            '[cluster]\naddress = "127.0.0.1:1"',
            ["1:2 [cluster] requires members, join or store to find the other members"],
        ),
        (
            '[cluster]\naddress = "unix:/run/g.sock"\njoin = "127.0.0.1:2"',
            ["2:11 the cluster address must be a TCP address, not a Unix socket"],
        ),
        (
            '[cluster]\naddress = "127.0.0.1:1"\njoin = ["unix:/x", "https://b:1", "b", 7]',
            [
                '3:9 "unix:/x" is not a valid member address',
                '3:20 "https://b:1" is not a valid member address',
                '3:35 "b" has no port',
                "3:40 7 is not an address",
            ],
        ),
        (
            '[cluster]\naddress = "127.0.0.1:1"\nmembers = { a = "[::1]:1", c = "[::1]:1" }',
            ['3:32 "[::1]:1" is already the address of member a'],
        ),
        (
            '[cluster]\naddress = "127.0.0.1:1"\njoin = "127.0.0.1:2"\nrole = "maybe"\nvoters = 99',
            ['4:8 "maybe" is not one of auto, voter, learner', "5:10 99 is out of range"],
        ),
        (
            '[cluster]\naddress = "127.0.0.1:1"\njoin = "127.0.0.1:2"\nsecret = "***"',
            ["4:10 *** is the placeholder for a redacted secret"],
        ),
        (
            '[cluster]\naddress = "127.0.0.1:1"\njoin = "127.0.0.1:2"\nsecret = """a\nb\nc"""',
            ["4:10 too many secrets: 3"],
        ),
        (
            '[cluster]\naddress = "127.0.0.1:1"\njoin = "127.0.0.1:2"\nsecret = "x"\nsecret_file = "x"',
            ["5:15 the secret must be set either inline or in a file, not both"],
        ),
        (
            '[cluster]\naddress = "127.0.0.1:1"\nstore = "etcd://lb@127.0.0.1"\nstore_password = "x"\n'
            'store_password_file = "x"',
            ["5:23 the password must be set either inline or in a file, not both"],
        ),
        (
            '[cluster]\naddress = "127.0.0.1:1"\nstore = "etcd://127.0.0.1"\nstore_tls = { cert = "a.pem" }',
            ["4:22 cert requires key"],
        ),
        (
            '[cluster]\naddress = "127.0.0.1:1"\njoin = "127.0.0.1:2"\nsecret_file = "x"',
            ["4:15 {directory}/x: no such file"],
        ),
        # Addresses reachable from other machines.
        (
            f'[cluster]\naddress = "10.0.0.1:1"\n{MEMBERS}',
            ["2:11 a cluster that other machines can reach requires tls or a secret to authenticate members"],
        ),
        (
            '[cluster]\naddress = "127.0.0.1:1"\njoin = "10.0.0.2:1"',
            ["2:11 a cluster that other machines can reach requires tls or a secret to authenticate members"],
        ),
        (
            '[cluster]\naddress = "127.0.0.1:1"\njoin = "lb-b.example:1"',
            ["2:11 a cluster that other machines can reach requires tls or a secret to authenticate members"],
        ),
        (
            f'[cluster]\naddress = ":1"\njoin = "10.0.0.2:1"\nsecret = "{LONG}"',
            ['2:11 other members cannot determine the address of "me"'],
        ),
        (
            '[cluster]\naddress = "127.0.0.1:9900"\njoin = "127.0.0.1:2"',
            ["2:11 127.0.0.1:9900 is already used by [admin]"],
        ),
        (
            f'[cluster]\naddress = "127.0.0.1:1"\njoin = "127.0.0.1:2"\n{TLS}',
            ["4:16 {directory}/a.pem: no such file"],
        ),
    ],
)
def test_invalid_cluster_sections_are_rejected(workdir: ConfigDir, text: str, messages: list[str]) -> None:
    found = workdir.messages(f'{text}\n[instance]\nname = "me"\n{SMALLEST}{TRUSTING}')

    assert found == [each.replace("{directory}", str(workdir.path)) for each in messages]


@pytest.mark.parametrize(
    "text",
    [
        'address = "127.0.0.1:1"\njoin = "127.0.0.1:2"',
        'address = "[::1]:1"\njoin = ["localhost:2", "[::1]:3"]',
        'address = "127.0.0.1:1"\nmembers = { a = "127.0.0.1:1", b = "127.0.0.1:2" }',
        'address = "127.0.0.1:1"\nmembers = { a = "127.0.0.1:1" }\njoin = "127.0.0.1:2"',
        'address = "127.0.0.1:1"\njoin = "127.0.0.1:2"\nrole = "${V:-learner}"',
    ],
)
def test_local_cluster_needs_authentication_unless_local_users_are_trusted(
    workdir: ConfigDir, text: str
) -> None:
    config = f"{SMALLEST}{NODE}[cluster]\n{text}\n"

    (problem,) = workdir.errors(config)
    loaded = workdir.load(config + TRUSTING)

    assert "any user of this machine could join" in problem.message
    assert loaded.config.cluster is not None
    assert loaded.config.cluster.security == "none"
    assert [text.partition(": ")[2] for text in loaded.warnings] == ["any user of this machine can join it"]


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        (f'{TLS}secret = "{LONG}"', "cluster.secret is not used, because cluster.tls is set"),
        (
            f'secret = "{LONG}"\nstore_password = "x"',
            "cluster.store_password is not used, because cluster.store is not set",
        ),
        (TLS, "a.pem is issued for b, c: other cluster members will reject it for"),
    ],
)
def test_questionable_cluster_settings_cause_warnings(workdir: ConfigDir, text: str, warning: str) -> None:
    certificate(workdir.path, "b", "c")

    warnings = workdir.load(f"{SMALLEST}{NODE}{GROUP}{text}\n").warnings

    assert any(warning in each for each in warnings)
    assert LONG not in "".join(warnings)


@pytest.mark.parametrize(
    ("voters", "message"), [(2, "no more failures than 1"), (4, "no more failures than 3"), (9, "range")]
)
def test_an_even_number_of_voters_is_refused_and_so_are_too_many(
    workdir: ConfigDir, voters: int, message: str
) -> None:
    (problem,) = workdir.errors(f'{SMALLEST}{NODE}{GROUP}secret = "{LONG}"\nvoters = {voters}\n')

    assert message in problem.message


def test_instance_not_listed_in_members_can_only_join(workdir: ConfigDir) -> None:
    text = f'{SMALLEST}[instance]\nname = "d"\n{GROUP}secret = "{LONG}"\n'

    assert any("can join the cluster but not bootstrap it" in each for each in workdir.load(text).warnings)
    joins = workdir.load(f'{text}join = "10.0.0.1:9901"').warnings
    assert not any("can join the cluster but not bootstrap it" in each for each in joins)


def test_a_certificate_of_the_group_that_fits(workdir: ConfigDir) -> None:
    certificate(workdir.path, "a")
    loaded = workdir.load(f"{SMALLEST}{NODE}{GROUP}{TLS}")

    assert loaded.warnings == ()
    assert loaded.config.cluster is not None
    assert loaded.config.cluster.security == "tls"
    assert loaded.config.cluster.tls is not None
    assert loaded.config.cluster.tls.ca == str(workdir.path / "ca.pem")


def test_two_line_secret_supports_rotation(workdir: ConfigDir) -> None:
    workdir.write("new-0123456789abcdef\nold-0123456789abcdef\n", "cluster.secret")
    (workdir.path / "cluster.secret").chmod(0o600)
    cluster = workdir.load(f'{SMALLEST}{NODE}{GROUP}secret_file = "cluster.secret"\n').config.cluster
    assert cluster is not None

    assert cluster.secret == ("new-0123456789abcdef", "old-0123456789abcdef")
    assert cluster.secret_file == str(workdir.path / "cluster.secret")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "the file is empty"),
        (b"\n \n", "the file is empty"),
        (b"\xff\xfe", "the file is not UTF-8 text; save it as UTF-8"),
        (b"a\nb\nc\n", "too many secrets: 3"),
        (b"x" * 10_000, "the file is too large for a secret"),
        (b"s" * 32 + b"\nshort\n", "shorter than 16 characters"),
        (b"a\x07b", "a secret must not contain control characters"),
    ],
)
def test_a_secret_file_that_cannot_be_used(workdir: ConfigDir, content: bytes, message: str) -> None:
    workdir.write(content, "cluster.secret")

    (problem,) = workdir.errors(f'{NODE}{GROUP}secret_file = "cluster.secret"\n{SMALLEST}')

    assert message in problem.message
    assert problem.line == 6


# --- Display and serialization ---


def test_secrets_are_shown_as_stars(workdir: ConfigDir) -> None:
    config = workdir.load(f'{SMALLEST}{NODE}{GROUP}secret = "{LONG}"\n').config

    assert 'secret = "***"' in render_config(config)
    assert LONG not in render_config(config) + config.model_dump_json() + repr(config)


def test_shown_config_with_secret_files_can_be_loaded(workdir: ConfigDir) -> None:
    workdir.write(LONG, "cluster.secret")
    config = workdir.load(f'{SMALLEST}{NODE}{GROUP}secret_file = "cluster.secret"\n').config

    assert LONG not in render_config(config)
    assert workdir.load(render_config(config)).config == config


def test_an_error_never_quotes_a_secret(workdir: ConfigDir) -> None:
    text = f'{NODE}{GROUP}secret = "{LONG}" x\n'
    assert all(LONG not in str(each) for each in workdir.errors(text))
    tokens = f'[admin]\ntokens = [{{ name = "ops", token = "{LONG}", rol = "x" }}]\n{SMALLEST}'
    problems = workdir.errors(tokens)
    assert len(problems) == 2
    assert all(LONG not in str(each) for each in problems)
    assert all("***" in each.source_line for each in problems)


def test_secrets_survive_serialization_between_processes(workdir: ConfigDir) -> None:
    loaded = workdir.load(f'{SMALLEST}{NODE}{GROUP}secret = "{LONG}"\n')

    again = loaded_config_from_dict(loaded_config_to_dict(loaded))

    assert again.config == loaded.config
    assert again.config.cluster is not None
    assert again.config.cluster.secret == (LONG,)


@pytest.mark.parametrize(
    ("before", "after", "changed", "needs_restart"),
    [
        ("", GROUP + f'secret = "{LONG}"', [], ["cluster set to {"]),
        (GROUP + f'secret = "{LONG}"', "", [], ["cluster no longer set"]),
        (
            GROUP + f'secret = "{LONG}"',
            GROUP + f'secret = "x{LONG}"',
            ['cluster.secret "***" -> "***"'],
            [],
        ),
        (
            GROUP + f'secret = "{LONG}"',
            GROUP.replace("10.0.0.2", "10.0.0.9") + f'secret = "{LONG}"\nvoters = 5',
            [],
            ["cluster.members.b ", "cluster.voters 3 -> 5"],
        ),
        (
            GROUP + f'secret = "{LONG}"',
            '[cluster]\naddress = "127.0.0.1:9901"\njoin = "127.0.0.1:2"',
            [],
            ["cluster.address ", "cluster.members.a no", "cluster.members.b no",
             "cluster.members.c no", "cluster.join ", "cluster.secret "],
        ),
    ],
)  # fmt: skip
def test_cluster_changes_report_what_they_require(
    workdir: ConfigDir, before: str, after: str, changed: list[str], needs_restart: list[str]
) -> None:
    old = workdir.load(f"{SMALLEST}{TRUSTING}{NODE}{before}\n").config
    new = workdir.load(f"{SMALLEST}{TRUSTING}{NODE}{after}\n").config

    got = diff(old, new)

    for have, want in ((got.changed, changed), (got.needs_restart, needs_restart)):
        assert len(have) == len(want)
        assert all(line.startswith(start) for line, start in zip(have, want, strict=True))
    assert LONG not in str(got)
    effective = keep_restart_only_settings(old, new)
    assert (effective.cluster is None) is (old.cluster is None)
    if effective.cluster is not None and old.cluster is not None:
        assert effective.cluster.address == old.cluster.address
        assert effective.cluster.members == old.cluster.members
        assert effective.cluster.security == old.cluster.security == "secret"
    if changed and new.cluster is not None:
        assert effective.cluster == new.cluster


def test_cluster_keys_state_whether_they_need_a_restart() -> None:
    assert "Changing this key requires a restart." in describe_key("cluster.members")
    assert "Changing this key requires a restart." not in describe_key("cluster.secret")


# --- External store ---


STORE = f'{SMALLEST}{NODE}[cluster]\naddress = "10.0.0.1:9901"\nsecret = "{LONG}"\n'


def test_external_store_supplies_the_members(workdir: ConfigDir) -> None:
    (workdir.path / "store.password").write_text("a-password\n")
    (workdir.path / "store.password").chmod(0o600)
    lines = 'store = "etcd://lb@10.0.0.9,[::1]:2380/x/y"\nstore_password_file = "store.password"\n'
    config = workdir.load(STORE + lines).config
    assert config.cluster is not None
    assert config.cluster.store is not None
    place = parse_store_url(config.cluster.store)
    assert place == StoreLocation("etcd", ("10.0.0.9:2379", "[::1]:2380"), "lb", "x/y")
    assert config.cluster.store_password == "a-password"
    assert "a-password" not in repr(config) + render_config(config)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('store = "10.0.0.9:2379"', '"10.0.0.9:2379" is not a valid store URL'),
        ('store = "consul://10.0.0.9"', 'unknown store type "consul"'),
        (
            'store = "etcd://lb:secret@10.0.0.9"',
            "the store URL must not contain a password, because it is displayed to others",
        ),
        ('store = "etcd://10.0.0.9:99999"', '"10.0.0.9:99999" is not a valid server address'),
        ('store = "redis://10.0.0.9,10.0.0.10"', "2 servers are too many for redis"),
        ('store = "etcd://10.0.0.9"\njoin = "10.0.0.2:1"', "join cannot be used with store"),
    ],
)
def test_invalid_store_settings_are_rejected(workdir: ConfigDir, line: str, message: str) -> None:
    (problem,) = workdir.errors(f"{STORE}{line}\n")
    assert message in str(problem)


# The second password makes the URL invalid.
@pytest.mark.parametrize("password", ["hunter2", "hunter2/x"])
def test_a_password_in_a_url_is_not_repeated(workdir: ConfigDir, password: str) -> None:
    (problem,) = workdir.errors(f'{STORE}store = "redis://lb:{password}@10.0.0.9"\n')
    assert "hunter2" not in str(problem)
