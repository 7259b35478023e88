"""A rollout turns HTTP/3 on for all members or for none."""

import socket

import trustme

from e2e.conftest import MakeGroup
from e2e.http3.test_http3 import fetch
from e2e.http3.test_http3 import pytestmark as pytestmark  # noqa: PLC0414
from harness.daemons.daemon import TOKEN, Daemon, HttpResponse, until

CONFIG = """
[route.all]
respond.status = 204

[listener.web]
address = "127.0.0.1:${PORT}"
tls = { cert = "tls.pem", key = "tls.pem" }
"""


def bind_udp_port(member: Daemon) -> socket.socket:
    """Take the UDP port of a member's listener. Raise OSError if it is in use."""
    sock = socket.socket(type=socket.SOCK_DGRAM)
    try:
        sock.bind(("127.0.0.1", member.port))
    except OSError:
        sock.close()
        raise
    return sock


def test_rollout_needs_the_udp_port_on_every_member(group: MakeGroup) -> None:
    cluster = group(CONFIG, "ab", token=TOKEN)
    pem = trustme.CA().issue_cert("localhost").private_key_and_cert_chain_pem
    for member in cluster:
        member.environ = {"PORT": str(member.port)}
        pem.write_to_path(member.directory / "tls.pem")
    a, b = cluster.start()

    def roll_out() -> HttpResponse:
        return a.admin("/v1/rollouts", "POST", body={"config": CONFIG + "http3 = true\n", "name": "new.toml"})

    def await_free_port(member: Daemon) -> None:
        until(lambda: bind_udp_port(member), member.log).close()

    with bind_udp_port(b):
        vetoed = roll_out()
        assert (vetoed.status, "b: cannot listen on udp:" in vetoed.text) == (409, True), vetoed.text
        await_free_port(a)

    accepted = roll_out()
    assert accepted.status == 201, accepted.text
    assert [fetch(member.port)[0][:10] for member in cluster] == [b"http/3 204"] * 2

    assert a.admin(f"/v1/rollouts/{accepted.json()['id']}/rollback", "POST", body={}).status == 200
    for member in cluster:
        await_free_port(member)
