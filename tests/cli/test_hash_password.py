"""`lb hash-password`."""

import base64
from pathlib import Path

import pytest
from click.testing import CliRunner

from lb.cli.root import lb
from lb.testing import call

BASIC_AUTH = Path(__file__).parents[2] / "plugins" / "basic_auth.py"


def test_basic_auth_accepts_the_hash(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lb.cli.instance.hash_password.COST", 4)
    hashed = CliRunner().invoke(lb, ["hash-password"], input=" café \r\n").stdout.strip()

    def is_refused(password: str) -> bool:
        request = f"GET /\nAuthorization: Basic {base64.b64encode(f'ann:{password}'.encode()).decode()}"
        return call(BASIC_AUTH, request, config={"users": {"ann": hashed}}).reply is not None

    assert not is_refused(" café ")
    assert is_refused("café")


@pytest.mark.parametrize(
    ("arguments", "text", "message"),
    [
        ([], "", "is empty"),
        ([], "\n", "is empty"),
        ([], "marker\nmarker\n", "line break"),
        ([], "marker\0", "control character"),
        ([], "é" * 37, "longer than the 72 bytes"),
        ([], "a" * 72 + "\r\nb", "longer than the 72 bytes"),
        (["marker"], "marker", "takes no arguments"),
    ],
)
def test_unusable_password_is_an_error(arguments: list[str], text: str, message: str) -> None:
    result = CliRunner().invoke(lb, ["hash-password", *arguments], input=text)

    assert (result.exit_code, result.stdout) == (2, "")
    assert message in result.stderr
    assert "marker" not in result.stderr
