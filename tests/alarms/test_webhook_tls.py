"""The webhook's client verifies its receiver as Accord's other clients do."""

import ssl
from pathlib import Path

import pytest
import trustme
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from lb.alarms.webhook import post_message
from lb.support.user_agent import USER_AGENT


async def test_a_newly_installed_ca_is_trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ca, context, agents = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), []
    ca.issue_cert("127.0.0.1").configure_cert(context)
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")

    async def receive(request: web.BaseRequest) -> web.Response:
        agents.append(request.headers["User-Agent"])
        return web.Response()

    server = RawTestServer(receive)
    await server.start_server(ssl=context)
    async with server:
        url = f"https://127.0.0.1:{server.port}/"
        assert "not trusted" in await post_message(url, {"text": "hello"})
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
        assert await post_message(url, {"text": "hello"}) == ""

    assert agents == [USER_AGENT]
