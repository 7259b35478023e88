"""The workers' DNS messages agree with dnspython, and nothing else is taken for a response."""

import ipaddress

import dns.message
import dns.rrset
import pytest

from lb.net.dns_wire import AAAA, A, Response, decode_response, encode_query


def exchange(kind: int, *addresses: str, name: str = "app.shop.") -> tuple[bytes, bytes]:
    query = b"id" + encode_query(name, kind)
    reply = dns.message.make_response(dns.message.from_wire(query))
    reply.answer.append(dns.rrset.from_text(name, 600, "IN", "CNAME", "web.shop."))
    reply.answer.append(dns.rrset.from_text("web.shop.", 600, "IN", "A" if kind == A else "AAAA", *addresses))
    reply.additional.append(dns.rrset.from_text("ns.shop.", 600, "IN", "A", "10.0.0.53"))
    return query, reply.to_wire()


@pytest.mark.parametrize(("kind", "addresses"), [(A, ["10.0.0.1", "10.0.0.2"]), (AAAA, ["fd00::1"])])
def test_response_has_the_addresses_of_the_answer_section(kind: int, addresses: list[str]) -> None:
    packed = frozenset(ipaddress.ip_address(each).packed for each in addresses)

    assert decode_response(*exchange(kind, *addresses)) == Response(packed)


def test_other_messages_are_ignored() -> None:
    query, reply = exchange(A, "10.0.0.1")
    other_name = exchange(A, "10.0.0.1", name="api.shop.")[1]
    cut = [reply[:size] for size in range(reply.index(bytes([10, 0, 0, 1])) + 4)]

    for data in (query, b"ID" + reply[2:], other_name, *cut):
        assert decode_response(query, data) is None
