"""Config settings for ACME certificates."""

from __future__ import annotations

import pytest

from config.harness import SMALLEST, ConfigDir

PLAIN = '[listener.plain]\naddress = ":80"\nupstream = "app"\n'
GROUP = '[cluster]\nlisten = "127.0.0.1:9901"\nmembers = { a = "127.0.0.1:9901" }\n'


def ordering(tls: str = '{ acme = "a.example" }', more: str = PLAIN) -> str:
    return SMALLEST.replace('upstream = "app"\n', f'upstream = "app"\ntls = {tls}\n') + more


def test_acme_certificate_need_not_exist_yet(folder: ConfigDir) -> None:
    loaded = folder.load(ordering('[{ acme = ["a.example", "B.example"] }]'))
    assert loaded.warnings == ()
    [pair] = loaded.config.listener["web"].tls
    assert pair.model_dump() == {"acme": ["a.example", "b.example"]}
    kept = folder.path / "lb-data/acme"
    assert [cert for cert, _ in pair.file_pairs()] == [
        str(kept / "a.example.pem"),
        str(kept / "b.example.pem"),
    ]


def test_unused_section_is_not_serialized(folder: ConfigDir) -> None:
    """An older version may take over after a downgrade, and would reject an unknown table."""
    assert "acme" not in folder.load(SMALLEST).config.model_dump_json(exclude_unset=True)


@pytest.mark.parametrize(
    ("tls", "message"),
    [
        (
            '{ acme = "*.a.example" }',
            '"*.a.example" is a wildcard, which requires the unsupported DNS-01 challenge',
        ),
        ('{ acme = "192.0.2.1" }', '"192.0.2.1" is an IP address'),
        ('{ acme = "a.example", key = "a.key" }', "a certificate must use either acme or cert and key"),
        ('{ cert = "a.pem" }', "a certificate requires key"),
        ("{}", "a certificate requires cert"),
    ],
)
def test_invalid_acme_settings_are_reported(folder: ConfigDir, tls: str, message: str) -> None:
    [found] = folder.errors(ordering(tls))
    assert found.message.startswith(message)
    assert found.line == 5
    assert found.hint


def test_cluster_members_need_a_shared_secret(folder: ConfigDir) -> None:
    [found] = folder.errors(ordering(more=PLAIN + GROUP))
    assert "answer each other's ACME challenges" in found.message
    for secret in ('secret = "a-secret-of-the-tests"', '[acme]\nsecret = "a-secret-of-the-tests"'):
        folder.load(ordering(more=PLAIN + GROUP + secret))


def test_missing_port_80_listener_is_reported(folder: ConfigDir) -> None:
    [warning] = folder.load(ordering(more="")).warnings
    assert "no plain HTTP listener is on port 80" in warning
