"""Where an instance is found: addresses as people write them, and as files have them."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from fake_admin import fake_admin

from cli.kit import run
from lb.cli.client import admin_address
from lb.cli.peek import Named, foreign, named_by_config, named_in


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ('[admin]\naddress = "127.0.0.1:1"', "127.0.0.1:1"),
        ('admin = { address = "127.0.0.1:1" }', "127.0.0.1:1"),
        ('admin.address = "127.0.0.1:1"', "127.0.0.1:1"),
        ('[admin]\naddress = "127.0.0.1:${PORT:-7}"', "127.0.0.1:7"),
        ('[listener.a]\naddress = "127.0.0.1:1"', None),
        ("", None),
        # A file that is broken at present must not keep anyone from asking.
        ('[admin]\naddress = "127.0.0.1:1"\n[upstream\n', "127.0.0.1:1"),
        ('x = = y\n[listener.a]\naddress = "127.0.0.1:2"\n', None),
    ],
)
def test_the_admin_s_address_is_found_in_a_file(
    tmp_path: Path, text: str, address: str | None
) -> None:
    path = tmp_path / "some.toml"
    path.write_text(text)

    assert named_in(str(path)) == (Named(address) if address else None)


def test_a_file_that_speaks_of_tls_names_the_certificate_to_expect(tmp_path: Path) -> None:
    path = tmp_path / "lb.toml"
    path.write_text('[admin]\ntls = { cert = "a.pem", key = "a.key" }\n')

    assert named_in(str(path)) == Named("127.0.0.1:9900", str(tmp_path / "a.pem"))


def test_the_admin_s_address_is_found_in_what_is_included(tmp_path: Path) -> None:
    tmp_path.joinpath("conf.d").mkdir()
    tmp_path.joinpath("conf.d/a.toml").write_text('[admin]\naddress = "127.0.0.1:5"')
    main = tmp_path / "lb.toml"
    main.write_text('include = ["lb.toml", "conf.d/*.toml"]')

    assert named_in(str(main)) == Named("127.0.0.1:5")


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
    assert admin_address(text) == address


def test_a_file_that_only_lies_here_names_nobody_elsewhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Whoever wrote it would be sent our token."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("LB_CONFIG", raising=False)
    file = tmp_path / "lb.toml"

    def says(address: str) -> bool:
        file.write_text(f'[admin]\naddress = "{address}"\n')
        return named_by_config(None) == Named(address)

    for here in ("127.0.0.1:7", "[::1]:7", "localhost:7", "0.0.0.0:7", ":7", "unix:/run/lb.sock"):
        assert says(here)
        assert capsys.readouterr().err == ""
    for elsewhere in ("192.0.2.1:7", "[2001:db8::1]:7", "nobody.invalid:7"):
        assert not says(elsewhere)
        assert f"sets admin.address to another host ({elsewhere}" in capsys.readouterr().err
        assert named_by_config("lb.toml") == Named(elsewhere)  # It was named: it is meant.

    assert says("127.0.0.1:7")
    file.chmod(0o666)
    assert named_by_config(None) is None
    assert "is world-writable" in capsys.readouterr().err


def test_a_file_of_another_user_is_not_ours(tmp_path: Path) -> None:
    status = list(tmp_path.stat())
    status[4] = os.geteuid() + 1

    assert foreign(os.stat_result(status)) == "belongs to another user"
    assert foreign(tmp_path.stat()) == ""


def test_a_token_is_taken_without_its_line_end_and_never_shown() -> None:
    with fake_admin() as fake:
        fake.says("GET /v1/upstreams", {"upstreams": []})
        admin = fake.address
        for end in ("\n", "\r\n", " "):
            assert (
                run("upstream", "list", LB_TOKEN=f"secret-of-ours{end}", LB_ADMIN=admin).exit_code
                == 0
            )
            assert fake.last("GET").headers["Authorization"] == "Bearer secret-of-ours"
        wrong = run("upstream", "list", LB_TOKEN="secret-of-ours\u2019", LB_ADMIN=admin)
    assert wrong.exit_code == 4
    assert "$LB_TOKEN contains a character" in wrong.stderr
    assert "secret" not in wrong.output


def test_an_admin_may_be_below_a_path() -> None:
    with fake_admin() as fake:
        fake.says("GET /ops/lb/v1/upstreams", {"upstreams": []})
        for address in (f"{fake.address}/ops/lb/", f"{fake.address}/ops/lb"):
            assert run("upstream", "list", LB_ADMIN=address).exit_code == 0


def test_a_host_that_cannot_be_is_an_error_in_words() -> None:
    for host in ("lb..example", f"{'a' * 64}.example"):
        answer = run("status", LB_ADMIN=f"http://{host}:9900")
        assert answer.exit_code == 4
        assert "the host name in" in answer.stderr


def test_others_files_that_ours_includes_do_not_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("LB_CONFIG", raising=False)
    tmp_path.joinpath("lb.toml").write_text('include = "more*.toml"')
    more = tmp_path / "more.toml"
    more.write_text('[admin]\naddress = "127.0.0.1:5"')
    assert named_by_config(None) == Named("127.0.0.1:5")

    more.chmod(0o666)
    assert named_by_config(None) != Named("127.0.0.1:5")
    assert named_by_config("lb.toml") == Named("127.0.0.1:5")


def test_what_others_answer_is_said_in_words() -> None:
    with fake_admin() as fake:
        fake.says("GET /v1/upstreams", [])
        answer = run("upstream", "list", LB_ADMIN=fake.address)
        assert answer.exit_code == 4
        assert "is not an Accord admin API" in answer.stderr
