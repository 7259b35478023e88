"""oidc: which of the client's own credentials reach the backend."""

from typing import Any

import pytest

from plugins.oidc_harness import PAGE, Provider, browsing


@pytest.mark.parametrize("settings", [{}, {"exempt": ["0.0.0.0/0"]}], ids=["logged in", "exempt"])
@pytest.mark.parametrize(
    ("sent", "passed"),
    [
        (["Basic cm9vdDo="], []),
        (["bASIC\tcm9vdDo="], []),
        (["Bearer abc"], ["Bearer abc"]),
        (["Bearer abc", "Basic cm9vdDo="], ["Bearer abc"]),
    ],
)
async def test_basic_credentials_of_the_client_are_removed(
    settings: dict[str, Any], sent: list[str], passed: list[str]
) -> None:
    provider = Provider()
    async with browsing(provider, **settings) as browser:
        if not settings:
            await browser.log_in(provider)
        page = await browser.ask(PAGE + "".join(f"\nAuthorization: {each}" for each in sent))

    assert page.sent is not None
    assert page.sent.headers.all("authorization") == passed


async def test_pass_basic_auth_keeps_the_credentials() -> None:
    provider = Provider()
    async with browsing(provider, pass_basic_auth=True) as browser:
        await browser.log_in(provider)
        page = await browser.ask(f"{PAGE}\nAuthorization: Basic cm9vdDo=")

    assert page.sent is not None
    assert page.sent.headers.all("authorization") == ["Basic cm9vdDo="]
