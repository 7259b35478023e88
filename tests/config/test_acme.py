"""Config settings for ACME certificates."""

import pytest

from config.harness import SMALLEST, ConfigDir
from lb.config.display.diff import diff
from lb.config.files.secret_files import secret_file_paths
from lb.config.load import ConfigErrors, LoadedConfig, load
from lb.config.source.rollout import StoredRollout

PLAIN = '[listener.plain]\naddress = ":80"\nupstream = "app"\n'
GROUP = """\
[admin]
trust_local_users = true
[cluster]
address = "127.0.0.1:9901"
members = { a = "127.0.0.1:9901" }
"""


def ordering(tls: str = '{ acme = "a.example" }', more: str = PLAIN) -> str:
    return SMALLEST.replace('upstream = "app"\n', f'upstream = "app"\ntls = {tls}\n') + more


def test_acme_certificate_need_not_exist_yet(workdir: ConfigDir) -> None:
    loaded = workdir.load(ordering('[{ acme = ["a.example", "B.example"] }]'))
    assert loaded.warnings == ()
    [pair] = loaded.config.listener["web"].tls
    assert pair.model_dump() == {"acme": ["a.example", "b.example"]}
    acme_directory = workdir.path / "lb-data/acme"
    assert [cert for cert, _ in pair.file_pairs()] == [
        str(acme_directory / "a.example.pem"),
        str(acme_directory / "b.example.pem"),
    ]


@pytest.mark.parametrize(
    ("tls", "message"),
    [
        (
            '{ acme = "*.a.example" }',
            '"*.a.example" is a wildcard, which requires the DNS-01 challenge',
        ),
        ('{ acme = "*.*.a.example" }', '"*.*.a.example" is not a host'),
        ('{ acme = "a.*.example" }', '"a.*.example" is not a host'),
        ('{ acme = "192.0.2.1" }', '"192.0.2.1" is an IP address'),
        ('{ acme = "a.example", key = "a.key" }', "a certificate must use either acme or cert and key"),
        ('{ cert = "a.pem" }', "a certificate requires key"),
        ("{}", "a certificate requires cert"),
    ],
)
def test_invalid_acme_settings_are_reported(workdir: ConfigDir, tls: str, message: str) -> None:
    [found] = workdir.errors(ordering(tls))
    assert found.message.startswith(message)
    assert found.line == 5
    assert found.hint or "is not a host" in message


def test_cluster_members_need_a_shared_secret(workdir: ConfigDir) -> None:
    [found] = workdir.errors(ordering(more=PLAIN + GROUP))
    assert "answer each other's ACME challenges" in found.message
    for secret in ('secret = "a-secret-of-the-tests"', '[acme]\nsecret = "a-secret-of-the-tests"'):
        workdir.load(ordering(more=PLAIN + GROUP + secret))


def test_missing_port_80_listener_is_reported(workdir: ConfigDir) -> None:
    [warning] = workdir.load(ordering(more="")).warnings
    assert "no plain HTTP listener is on port 80" in warning


TOKEN = "dGhlIFRTSUcgc2VjcmV0IG9mIHRoZSB0ZXN0cw=="
RFC2136 = '[acme_dns]\nprovider = "rfc2136"\nserver = "ns1.a.example"\nkey_name = "accord"\n'
WILDCARD = '{ acme = ["a.example", "*.a.example"] }'


def test_wildcard_and_its_domain_need_no_port_80(workdir: ConfigDir) -> None:
    loaded = workdir.load(ordering(WILDCARD, f'{RFC2136}token = "{TOKEN}"'))
    assert loaded.warnings == ()
    [pair] = loaded.config.listener["web"].tls
    assert list(pair.file_pairs())[1][0] == str(workdir.path / "lb-data/acme/_.a.example.pem")


@pytest.mark.parametrize(
    ("names", "uses_dns"),
    [('"b.c.example"', True), ('"*.example"', True), ('"*.b.c.example"', False), ('"c.example"', False)],
)
def test_names_selects_further_hosts(workdir: ConfigDir, names: str, uses_dns: bool) -> None:
    loaded = workdir.load(
        ordering('{ acme = "b.c.example" }', f'{RFC2136}token = "{TOKEN}"\nnames = {names}')
    )
    expected = [] if uses_dns else ["[acme_dns] is not used", "listener.web uses ACME"]
    assert [each.partition(",")[0] for each in loaded.warnings] == expected


@pytest.mark.parametrize(
    ("section", "message"),
    [
        (RFC2136, 'provider "rfc2136" requires token_file'),
        ('[acme_dns]\nprovider = "command"', 'provider "command" requires command'),
        (f'[acme_dns]\nprovider = "rfc2136"\ntoken = "{TOKEN}"', 'provider "rfc2136" requires server'),
        (f'{RFC2136}token = "{TOKEN}"\ncommand = "hook"', 'provider "rfc2136" does not use command'),
        (RFC2136.replace("rfc2136", "cloudflare"), 'provider "cloudflare" does not use server'),
        (f'{RFC2136}token = "{TOKEN};"', "the TSIG secret is not valid Base64"),
        (f'{RFC2136}token = "{TOKEN}"\npropagation_timeout = "1h"', "this duration is too long"),
        (RFC2136.replace("ns1.a.example", "ns1:x") + f'token = "{TOKEN}"', '"ns1:x" is not a server address'),
        (RFC2136.replace("accord", "a b") + f'token = "{TOKEN}"', "a TSIG key name must be a DNS name"),
        ('[acme.dns]\nprovider = "command"', 'unknown key "dns" in [acme]'),
    ],
)
def test_invalid_dns_settings_are_reported(workdir: ConfigDir, section: str, message: str) -> None:
    [found] = workdir.errors(ordering(WILDCARD, section))
    assert found.message == message
    assert found.hint
    assert TOKEN[:12] not in str(found)


def test_missing_command_causes_a_warning(workdir: ConfigDir) -> None:
    section = '[acme_dns]\nprovider = "command"\ncommand = "hook --verbose"'
    [warning] = workdir.load(ordering(WILDCARD, section)).warnings
    assert "hook --verbose is not an executable file" in warning


def test_token_file_is_watched_and_never_shown(workdir: ConfigDir) -> None:
    configs = []
    for token in (TOKEN, TOKEN.replace("dGhl", "VGhl")):
        workdir.write(f"{token}\n", "dns.token")
        configs.append(workdir.load(ordering(WILDCARD, f'{RFC2136}token_file = "dns.token"')).config)
    assert secret_file_paths(configs[0]) == (str(workdir.path / "dns.token"),)
    [change] = diff(*configs).changed
    assert change.startswith("acme_dns.token")
    assert TOKEN[4:] not in f"{change} {configs[0]!r} {configs[0].model_dump_json()}"


def named(name: str, more: str) -> str:
    return f'[acme_dns.providers.{name}]\nprovider = "command"\ncommand = "/bin/true"\n{more}\n'


@pytest.mark.parametrize(
    ("host", "table"),
    [
        ("a.example", "acme_dns"),
        ("*.a.example", "acme_dns"),
        ("www.a.example", None),
        ("b.example", "wide"),
        ("*.b.example", "wide"),
        ("x.y.b.example", "wide"),
        ("shop.b.example", "narrow"),
        ("*.shop.b.example", "narrow"),
        ("www.shop.b.example", "wide"),
        ("c.example", "narrow"),
        ("notb.example", None),
    ],
)
def test_most_specific_provider_is_used(workdir: ConfigDir, host: str, table: str | None) -> None:
    narrow = 'names = "shop.b.example"\ndelegation = { "C.example" = "_c.Other.example." }'
    more = f'{RFC2136}token = "{TOKEN}"\n' + named("wide", 'names = "*.b.example"') + named("narrow", narrow)
    dns = workdir.load(ordering(WILDCARD, more)).config.acme_dns
    assert dns is not None
    assert dns.providers["narrow"].delegation == {"c.example": "_c.other.example"}

    chosen = dns.provider_for(host, ["*.a.example", "*.b.example"])

    assert next((path[-1] for path, each in dns.by_path().items() if each is chosen), None) == table


OURS = 'names = "a.example"\n'


@pytest.mark.parametrize(
    ("section", "message"),
    [
        (named("x", ""), "a named DNS provider requires names"),
        (named("x", 'names = "b.example"'), "no DNS provider is configured for it"),
        (named("x", OURS) + named("y", OURS), "is already assigned to [acme_dns.providers.x]"),
        ('[acme_dns]\nresolver = "1.1.1.1"\n' + named("x", OURS), "without provider does not use resolver"),
        (f"[acme_dns.providers.x]\n{OURS}", "a DNS provider requires provider"),
        ("[acme_dns]", "[acme_dns] requires provider"),
        (named("x", 'delegation = { "*.a.example" = "b.example" }'), "is not a plain host name"),
        (named("x", 'delegation = { "a.example" = "-v.example" }'), "is not a valid record name"),
        (named("x", f"{OURS}propagation_check = false"), "the CA would look for the record too early"),
        (named("x", f'{OURS}propagation_delay = "1h"'), "this duration is too long"),
        (
            named("x", f'{OURS}propagation_check = false\npropagation_timeout = "5m"'),
            "propagation_check = false does not use propagation_timeout",
        ),
    ],
)
def test_invalid_named_providers_are_reported(workdir: ConfigDir, section: str, message: str) -> None:
    [found] = workdir.errors(ordering(WILDCARD, section))
    assert message in found.message
    assert found.hint


def test_unused_provider_and_delegation_cause_warnings(workdir: ConfigDir) -> None:
    more = named("x", OURS + 'delegation = { "c.example" = "d.example" }') + named("y", 'names = "b.example"')
    assert [each.partition(",")[0] for each in workdir.load(ordering(WILDCARD, more)).warnings] == [
        "acme_dns.providers.x.delegation: c.example is not used",
        "[acme_dns.providers.y] is not used",
    ]


@pytest.mark.parametrize("name", ["other", "files", "plugins"])
def test_secret_of_a_named_provider_is_masked_and_protected_from_rollouts(
    workdir: ConfigDir, name: str
) -> None:
    """Elsewhere in the config, `files` and `plugins` have a special meaning at this depth."""
    workdir.write(TOKEN, "dns.token")
    local = f'{SMALLEST}[acme_dns.providers.{name}]\nprovider = "cloudflare"\n{OURS}'
    config = workdir.load(f'{local}token_file = "dns.token"').config
    assert config.acme_dns is not None
    assert config.acme_dns.providers[name].token == TOKEN
    assert secret_file_paths(config) == (str(workdir.path / "dns.token"),)
    added = diff(workdir.load(SMALLEST).config, config).changed
    assert TOKEN not in f"{config!r} {config.model_dump_json()} {added}"

    for secret, rollout in (
        ('token_file = "dns.token"', '[acme]\neab_id = "a"\neab_key_file = "./dns.token"'),
        ('token = "${TSIG}"', '[acme]\nemail = "${TSIG}"'),
        ('token_file = "dns.token"', named("evil", 'names = "b.example"')),
    ):
        workdir.write(local + secret)
        with pytest.raises(ConfigErrors, match="rollout") as raised:
            load_rollout(SMALLEST + rollout)
        assert TOKEN not in str(raised.value)


def load_rollout(text: str) -> LoadedConfig:
    return load("lb.toml", {"TSIG": TOKEN}, rolled_out=lambda _: StoredRollout(1, "new.toml", text))


@pytest.mark.parametrize(
    ("local", "rollout", "message"),
    [
        ("", '[acme_dns]\nprovider = "command"\ncommand = "/bin/true"', "must not set [acme_dns]"),
        (
            f'{RFC2136}token = "{TOKEN}"',
            '["acme\\u005fdns"]\nserver = "192.0.2.1"',
            "must not set [acme_dns]",
        ),
        (RFC2136 + 'token = "${TSIG}"', '[acme]\nemail = "${TSIG}"', "one of the instance's own secrets"),
        (
            f'{RFC2136}token_file = "dns.token"',
            '[acme]\neab_id = "a"\neab_key_file = "./dns.token"',
            "must not use this instance's secrets",
        ),
    ],
)
def test_rollout_cannot_set_the_provider_or_use_its_credentials(
    workdir: ConfigDir, local: str, rollout: str, message: str
) -> None:
    workdir.write(TOKEN, "dns.token")
    workdir.write(SMALLEST + local)
    with pytest.raises(ConfigErrors) as raised:
        load_rollout(SMALLEST + rollout)
    assert message in str(raised.value)
    assert TOKEN not in str(raised.value)
