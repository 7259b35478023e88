"""Client blocks: which address they match, and when they expire."""

import contextlib
import time
from dataclasses import replace

from harness.wire.proxy import GET_CLOSE, LISTENER, Origin, Proxy, read_all, response, response_script, until
from lb.model import ListenerLimits

HERE = "127.0.0.0/24"


def test_blocked_client_gets_403_until_the_block_expires() -> None:
    ready = replace(LISTENER, ready_path="/-/ready")
    with Origin(response_script(response())) as origin, Proxy([origin], listener=ready) as proxy:
        config = proxy.server.config
        assert proxy.talk(GET_CLOSE).startswith(b"HTTP/1.1 200 ")

        proxy.call(lambda: config.set_blocklist({HERE: time.time() + 3600, "192.0.2.1": 1.0}))
        reply = proxy.talk(GET_CLOSE)
        assert reply.startswith(b"HTTP/1.1 403 ")
        assert b"temporarily blocked" in reply
        assert proxy.talk(GET_CLOSE.replace(b"/ H", b"/-/ready H")).startswith(b"HTTP/1.1 200 ")
        assert len(origin.requests) == 1

        proxy.call(lambda: config.set_blocklist({HERE: time.time() + 0.5}))
        until(lambda: proxy.talk(GET_CLOSE).startswith(b"HTTP/1.1 200 "), "its end")
        assert config.blocks.clients is None, "clients are no longer checked"


def test_block_matches_the_client_behind_a_trusted_proxy() -> None:
    behind = replace(LISTENER, trusted_proxies=("127.0.0.1",))
    with Origin(response_script(response())) as origin, Proxy([origin], listener=behind) as proxy:
        proxy.call(lambda: proxy.server.config.set_blocklist({"192.0.2.7": time.time() + 3600}))

        def status(client: bytes) -> bytes:
            head = GET_CLOSE.replace(b"Host:", b"X-Forwarded-For: %b\r\nHost:" % client)
            return proxy.talk(head).split()[1]

        assert status(b"192.0.2.7") == b"403"
        assert status(b"192.0.2.8") == b"200"
        assert status(b"64:ff9b::192.0.2.7") == b"403"
        assert status(b"64:ff9b::192.0.2.8") == b"200"


UPLOAD = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 100000\r\n\r\nx"


def test_block_closes_open_connections_and_frees_their_slots() -> None:
    few = replace(LISTENER, limits=ListenerLimits(connections=4))
    with Origin(response_script(response())) as origin, Proxy([origin], listener=few) as proxy:
        config, clients = proxy.server.config, proxy.server.clients
        with contextlib.ExitStack() as held:
            flood = [held.enter_context(proxy.connect()) for _ in range(4)]
            for sock in flood[:2]:
                sock.sendall(UPLOAD)  # The other two stay idle.
            until(lambda: len(clients) == 4, "the flood")

            proxy.call(lambda: config.set_blocklist({HERE: time.time() + 3600}))

            until(lambda: not clients, "its end")
            again = [held.enter_context(proxy.connect()) for _ in range(4)]
            until(lambda: len(clients) < 4, "none of them to hold the last places")
            for sock in again:
                sock.close()


def test_block_behind_a_proxy_aborts_only_that_clients_requests() -> None:
    behind = replace(LISTENER, trusted_proxies=("127.0.0.1",))
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=behind) as proxy,
        proxy.connect() as bad,
        proxy.connect() as good,
    ):
        for sock, client in ((bad, b"192.0.2.7"), (good, b"192.0.2.8")):
            sock.sendall(UPLOAD.replace(b"Host:", b"X-Forwarded-For: %b\r\nHost:" % client))
        until(lambda: sum(bool(each.exchanges) for each in proxy.server.clients) == 2, "both")

        proxy.call(lambda: proxy.server.config.set_blocklist({"192.0.2.7": time.time() + 3600}))

        assert read_all(bad).startswith(b"HTTP/1.1 403 ")
        good.sendall(b"x" * 99_999)
        assert good.recv(64).startswith(b"HTTP/1.1 200 ")
