"""Locating an instance from command-line addresses and config files."""

import os
from pathlib import Path

import pytest

from cli.harness import run
from harness.fake_admin import fake_admin
from lb.cli.toolkit.admin_address import (
    AdminEndpoint,
    find_admin_endpoint,
    read_admin_endpoint,
    untrusted_file_reason,
)
from lb.cli.toolkit.admin_client import normalize_admin_address


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ('[admin]\naddress = "127.0.0.1:1"', "127.0.0.1:1"),
        ('admin = { address = "127.0.0.1:1" }', "127.0.0.1:1"),
        ('admin.address = "127.0.0.1:1"', "127.0.0.1:1"),
        ('[admin]\naddress = "127.0.0.1:${PORT:-7}"', "127.0.0.1:7"),
        ('[listener.a]\naddress = "127.0.0.1:1"', None),
        ("", None),
        # A currently invalid config must not prevent querying the instance.
        ('[admin]\naddress = "127.0.0.1:1"\n[upstream\n', "127.0.0.1:1"),
        ('x = = y\n[listener.a]\naddress = "127.0.0.1:2"\n', None),
    ],
)
def test_admin_address_is_read_from_a_config_file(tmp_path: Path, text: str, address: str | None) -> None:
    path = tmp_path / "some.toml"
    path.write_text(text)

    assert read_admin_endpoint(str(path)) == AdminEndpoint(address or "127.0.0.1:9900")


def test_config_with_tls_supplies_the_expected_certificate(tmp_path: Path) -> None:
    path = tmp_path / "lb.toml"
    path.write_text('[admin]\ntls = { cert = "a.pem", key = "a.key" }\n')

    assert read_admin_endpoint(str(path)) == AdminEndpoint("127.0.0.1:9900", str(tmp_path / "a.pem"))


def test_admin_address_is_read_from_included_files(tmp_path: Path) -> None:
    tmp_path.joinpath("conf.d").mkdir()
    tmp_path.joinpath("conf.d/a.toml").write_text('[admin]\naddress = "127.0.0.1:5"')
    main = tmp_path / "lb.toml"
    main.write_text('include = ["lb.toml", "conf.d/*.toml"]')

    assert read_admin_endpoint(str(main)) == AdminEndpoint("127.0.0.1:5")


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("http://127.0.0.1:9900", "127.0.0.1:9900"),
        ("https://lb.example:1", "lb.example:1"),
        ("http://localhost:1/", "localhost:1"),
        ("127.0.0.1:1", "127.0.0.1:1"),
        ("localhost", "localhost:9900"),
        ("[::1]:1", "[::1]:1"),
        ("[::1]", "[::1]:9900"),
        (":1", "127.0.0.1:1"),
        ("unix:/run/lb.sock", "unix:/run/lb.sock"),
        ("unix:///run/lb.sock", "unix:/run/lb.sock"),
    ],
)
def test_an_instance_is_named_by_url_or_address(text: str, address: str) -> None:
    assert normalize_admin_address(text) == address


def test_implicitly_found_config_cannot_name_a_remote_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Otherwise the file's author would receive the user's token."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("LB_CONFIG", raising=False)
    file = tmp_path / "lb.toml"

    def is_found_at(address: str) -> bool:
        file.write_text(f'[admin]\naddress = "{address}"\n')
        return find_admin_endpoint(None) == AdminEndpoint(address)

    for here in ("127.0.0.1:7", "[::1]:7", "localhost:7", "0.0.0.0:7", ":7", "unix:/run/lb.sock"):
        assert is_found_at(here)
        assert capsys.readouterr().err == ""
    for elsewhere in ("192.0.2.1:7", "[2001:db8::1]:7", "nobody.invalid:7"):
        assert not is_found_at(elsewhere)
        assert f"sets admin.address to another host ({elsewhere}" in capsys.readouterr().err
        # An explicitly named file is trusted.
        assert find_admin_endpoint("lb.toml") == AdminEndpoint(elsewhere)

    assert is_found_at("127.0.0.1:7")
    file.chmod(0o666)
    assert find_admin_endpoint(None) is None
    assert "is world-writable" in capsys.readouterr().err


def test_address_is_found_in_toml_1_1(tmp_path: Path) -> None:
    file = tmp_path / "lb.toml"
    file.write_text('admin = {\n  address = "127.0.0.1:7",\n}\n')

    assert find_admin_endpoint(str(file)) == AdminEndpoint("127.0.0.1:7")


def test_config_owned_by_another_user_is_not_trusted(tmp_path: Path) -> None:
    status = list(tmp_path.stat())
    status[4] = os.geteuid() + 1

    assert untrusted_file_reason(os.stat_result(status)) == "belongs to another user"
    assert untrusted_file_reason(tmp_path.stat()) == ""


def test_token_is_stripped_of_its_newline_and_never_printed() -> None:
    with fake_admin() as fake:
        fake.respond("GET /v1/upstreams", {"upstreams": []})
        admin = fake.address
        for end in ("\n", "\r\n", " "):
            assert run("upstream", "list", LB_TOKEN=f"secret-of-ours{end}", LB_ADMIN=admin).exit_code == 0
            assert fake.last("GET").headers["Authorization"] == "Bearer secret-of-ours"
        wrong = run("upstream", "list", LB_TOKEN="secret-of-ours\u2019", LB_ADMIN=admin)
    assert wrong.exit_code == 12
    assert "$LB_TOKEN contains a character" in wrong.stderr
    assert "secret" not in wrong.output


def test_admin_url_may_have_a_path_prefix() -> None:
    with fake_admin() as fake:
        fake.respond("GET /ops/lb/v1/upstreams", {"upstreams": []})
        for address in (f"{fake.address}/ops/lb/", f"{fake.address}/ops/lb"):
            assert run("upstream", "list", LB_ADMIN=address).exit_code == 0


def test_invalid_host_is_a_clear_error() -> None:
    for host in ("lb..example", f"{'a' * 64}.example"):
        result = run("status", LB_ADMIN=f"http://{host}:9900")
        assert result.exit_code == 2
        assert "the host name in" in result.stderr


def test_included_files_owned_by_other_users_are_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("LB_CONFIG", raising=False)
    tmp_path.joinpath("lb.toml").write_text('include = "more*.toml"')
    more = tmp_path / "more.toml"
    more.write_text('[admin]\naddress = "127.0.0.1:5"')
    assert find_admin_endpoint(None) == AdminEndpoint("127.0.0.1:5")

    more.chmod(0o666)
    assert find_admin_endpoint(None) != AdminEndpoint("127.0.0.1:5")
    assert find_admin_endpoint("lb.toml") == AdminEndpoint("127.0.0.1:5")


def test_response_from_another_service_is_a_clear_error() -> None:
    with fake_admin() as fake:
        fake.respond("GET /v1/upstreams", [])
        result = run("upstream", "list", LB_ADMIN=fake.address)
        assert result.exit_code == 4
        assert "is not an Accord admin API" in result.stderr
