"""oidc: what a client is told while the provider is down."""

from lb.testing import FakeContext
from plugins.oidc_harness import Provider, browsing


async def test_retry_after_grows_until_the_provider_answers() -> None:
    provider, outage = Provider(), (503, b"")
    async with browsing(provider) as browser:
        context = browser.plugin.ctx
        assert isinstance(context, FakeContext)

        async def retry_after(seconds_later: float, answer: tuple[int, bytes] | None) -> str | None:
            context.time += seconds_later
            provider.lies, browser.cookies = answer, {}
            return (await browser.log_in(provider)).received.headers.get("retry-after")

        assert [await retry_after(each, outage) for each in (0, 1, 2, 100)] == ["1", "2", "4", "60"]
        assert await retry_after(1, None) is None
        assert [await retry_after(1, outage) for _ in range(2)] == ["1", "2"]
        assert await retry_after(1, (400, b'{"error": "invalid_grant"}')) == "1"
        assert await retry_after(1, outage) == "1"
