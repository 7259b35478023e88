"""jwt: loading keys from files and URLs, and handling invalid keys."""

import asyncio
import json
import os
import ssl
from pathlib import Path
from typing import Any

import pytest
import trustme
from aiohttp import web

from lb.plugin import Plugin
from lb.testing import FakeContext, call_async
from plugins.jwt_harness import jwk, make_plugin, pem, rejection_reason, status, token
from plugins.web_harness import serving

# --- Keys from files --------------------------------------------------------------------------


def run_periodic_tasks(bench: FakeContext) -> None:
    for _, look in bench.periodic:
        look()


def write_keys(file: Path, *keys: dict[str, Any]) -> None:
    new = file.with_suffix(".new")
    new.write_text(json.dumps({"keys": keys}))
    os.replace(new, file)


def test_changed_key_file_is_reloaded(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = tmp_path / "jwks.json"
    write_keys(file, jwk("RSA", "one"))
    bench = FakeContext()
    plugin = make_plugin(bench, jwks_file=str(file), algorithms=["RS256", "ES256"])
    old, new = token(kid="one"), token(None, "P-256", "ES256", kid="two")
    assert [status(plugin, old), status(plugin, new)] == [200, 401]
    assert rejection_reason(plugin, new) == "the signing key is unknown"

    write_keys(file, jwk("P-256", "two"))
    run_periodic_tasks(bench)
    assert [status(plugin, old), status(plugin, new)] == [401, 200], "not even a remembered one"

    file.write_text("{")
    run_periodic_tasks(bench)
    run_periodic_tasks(bench)
    assert status(plugin, new) == 200
    assert sum("still using the previous keys" in text for text in caplog.messages) == 1


@pytest.mark.parametrize(
    ("key", "fine"),
    [
        (jwk("RSA", "1"), True),
        (jwk("RSA", None), True),
        (jwk("RSA", "1", alg="RS256"), True),
        (jwk("RSA", "1", use="sig"), True),
        (jwk("RSA", "1", key_ops=["verify"]), True),
        (jwk("RSA", "2"), False),
        (jwk("RSA", "1", alg="RS512"), False),
        (jwk("RSA", "1", use="enc"), False),
        (jwk("RSA", "1", key_ops=["encrypt"]), False),
        (jwk("short RSA", "1"), False),
        ({"kty": "oct", "k": "c2VjcmV0", "kid": "1"}, False),
        ({**jwk("RSA", "1"), "n": "!"}, False),
    ],
)
def test_only_suitable_keys_of_a_set_are_used(key: dict[str, Any], fine: bool, tmp_path: Path) -> None:
    file = tmp_path / "jwks.json"
    write_keys(file, key, jwk("P-256", "other"))
    plugin = make_plugin(jwks_file=str(file), algorithms=["RS256", "ES256"])

    assert (status(plugin, token(kid="1")) == 200) is fine


def test_token_without_kid_is_tried_with_all_compatible_keys(tmp_path: Path) -> None:
    file = tmp_path / "jwks.json"
    write_keys(file, jwk("P-256'", "a"), jwk("P-256", "b"), jwk("RSA", "c"))
    plugin = make_plugin(jwks_file=str(file), algorithms=["ES256"])

    assert status(plugin, token(None, "P-256", "ES256")) == 200
    assert status(plugin, token(None, "P-256", "ES256", kid="a")) == 401, "the other has this name"


# --- Keys from a URL --------------------------------------------------------------------------


class Issuer:
    """A fake issuer that serves keys while it is healthy."""

    def __init__(self, *keys: dict[str, Any]) -> None:
        self.keys = list(keys)
        self.status = 200
        self.body: bytes | None = None
        self.asked = 0

    async def answer(self, request: web.Request) -> web.Response:
        self.asked += 1
        body = json.dumps({"keys": self.keys}).encode() if self.body is None else self.body
        headers = {"Location": "/elsewhere"} if 300 <= self.status < 400 else {}
        return web.Response(body=body, status=self.status, headers=headers)


async def asked(plugin: Plugin[Any], bearer: str) -> int:
    return (await call_async(plugin, f"GET /\nAuthorization: Bearer {bearer}")).received.status


async def periodically(bench: FakeContext) -> None:
    run_periodic_tasks(bench)
    await bench.settle()


async def test_keys_are_fetched_and_refreshed() -> None:
    issuer, bench = Issuer(jwk("RSA", "one")), FakeContext()
    async with serving(issuer.answer) as url:
        plugin = make_plugin(bench, jwks_url=f"{url}/jwks", refresh="10m")
        assert [await asked(plugin, token(kid="one")) for _ in range(2)] == [200, 200]
        issuer.keys = [jwk("RSA", "two")]
        bench.time += 600
        await periodically(bench)
        assert await asked(plugin, token(kid="one")) == 401, "its key was removed"
        assert issuer.asked == 2


@pytest.mark.parametrize("bad", [500, 302, b"{", b'{"keys": []}', b"x" * 2_000_000, b"[" * 9999])
async def test_the_last_good_keys_are_kept(bad: int | bytes, caplog: pytest.LogCaptureFixture) -> None:
    issuer, bench = Issuer(jwk("RSA", "one")), FakeContext()
    async with serving(issuer.answer) as url:
        plugin = make_plugin(bench, jwks_url=url)
        assert await asked(plugin, token(kid="one")) == 200
        if isinstance(bad, int):
            issuer.status = bad
        else:
            issuer.body = bad
        bench.time += 600
        await periodically(bench)
        assert await asked(plugin, token({"sub": "bob"}, kid="one")) == 200
    assert bench.counts["fetch_failed"] == 1

    assert any("the previous keys stay in use" in text and "http://" in text for text in caplog.messages)


async def test_unknown_kid_triggers_one_immediate_fetch() -> None:
    issuer, bench = Issuer(jwk("RSA", "one")), FakeContext()
    async with serving(issuer.answer) as url:
        plugin = make_plugin(bench, jwks_url=url)
        new = token(None, "P-256", "ES256", kid="two")
        plugin = make_plugin(bench, jwks_url=url, algorithms=["RS256", "ES256"])
        assert await asked(plugin, token(kid="one")) == 200
        issuer.keys.append(jwk("P-256", "two"))
        before = issuer.asked
        bench.time += 31
        many = await asyncio.gather(*(asked(plugin, new) for _ in range(10)))
        assert set(many) == {200}
        assert issuer.asked == before + 1, "all waited for the same answer"
        for number in range(20):
            unknown = token({"jti": str(number)}, kid="three")
            assert await asked(plugin, unknown) == 401
        assert issuer.asked == before + 1
        bench.time += 31
        assert await asked(plugin, token(kid="three")) == 401
        assert issuer.asked == before + 2


async def test_missing_keys_return_503() -> None:
    issuer, bench = Issuer(jwk("RSA", "one")), FakeContext()
    issuer.status = 503
    async with serving(issuer.answer) as url:
        plugin = make_plugin(bench, jwks_url=url)
        outcome = await call_async(plugin, f"GET /\nAuthorization: Bearer {token(kid='one')}")
        assert outcome.received.status == 503
        assert outcome.received.headers.get("Retry-After") == "2"
        for _ in range(5):
            assert await asked(plugin, token(kid="one")) == 503
        assert issuer.asked == 1, "it is not asked for every request"
        bench.time += 7
        outcome = await call_async(plugin, f"GET /\nAuthorization: Bearer {token(kid='one')}")
        assert outcome.received.headers.get("Retry-After") == "8", "it grows with the outage"
        issuer.status = 200
        bench.time += 2
        assert await asked(plugin, token(kid="one")) == 200


async def test_cancelled_request_does_not_cancel_a_shared_key_fetch() -> None:
    """Repeated cancellations must not trigger repeated fetches either."""
    issuer, bench = Issuer(jwk("RSA", "one")), FakeContext()
    there, gate = asyncio.Event(), asyncio.Event()
    came = 0

    async def slowly(request: web.Request) -> web.Response:
        nonlocal came
        came += 1
        there.set()
        await gate.wait()
        return await issuer.answer(request)

    async with serving(slowly) as url:
        plugin = make_plugin(bench, jwks_url=url)
        for _ in range(5):
            leaves = asyncio.ensure_future(asked(plugin, token(kid="one")))
            await there.wait()
            await asyncio.sleep(0)
            leaves.cancel()
        stays = asyncio.ensure_future(asked(plugin, token(kid="one")))
        await asyncio.sleep(0)
        gate.set()
        assert await stays == 200
        assert came == 1
        plugin.stop()


async def test_newly_installed_system_ca_is_trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No restart is needed, and the CA may lack extensions that Python 3.13 requires."""
    ca, tls = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    ca.issue_cert("127.0.0.1").configure_cert(tls)
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    async with serving(Issuer(jwk("RSA", "one")).answer, tls) as url:
        assert await asked(make_plugin(jwks_url=url), token(kid="one")) == 200


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (None, "cannot be read: No such file"),
        ("", "no public key for RS256"),
        (lambda: pem("P-256"), "no public key for RS256|uses curve"),
        (lambda: pem("short RSA"), "at least 2048 bits"),
        ("-----BEGIN PRIVATE KEY-----", "private key"),
        ("-----BEGIN CERTIFICATE-----", "x509 -pubkey"),
    ],
)
def test_a_bad_key_refuses_the_reload(text: Any, message: str, tmp_path: Path) -> None:
    file = tmp_path / "key.pem"
    if text is not None:
        file.write_text(text if isinstance(text, str) else text())

    with pytest.raises(ValueError, match=message):
        make_plugin(key_file=str(file))


def test_a_key_on_another_curve_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "key.pem"
    file.write_text(pem("P-384"))

    with pytest.raises(ValueError, match="ES256"):
        make_plugin(key_file=str(file), algorithms=["ES256"])
