"""Derives the keys of a request that a balancer, a deploy or a traffic split chooses by."""

from lb.balance.two_versions import NO_KEY, BalancerKey
from lb.http.client_info import ClientInfo
from lb.http.message import RequestFields, cookie_value, header_values
from lb.http.routes.value_patterns import HeaderCookieQueryLookup
from lb.net.ip import UNIX, subscriber_network
from lb.proxy.backends.upstream import LiveUpstream


def balancer_key(
    upstream: LiveUpstream | None, info: ClientInfo, target: bytes, fields: RequestFields
) -> BalancerKey:
    """Return the request's hash key and, during a deploy, its client's group."""
    assert upstream is not None, "internal error: the route has no upstream"
    policy, deploy = upstream.policy, upstream.deploy
    source = policy.hash_by if policy.balance == "hash" else ""
    key = hash_key(source, info, target, fields) if source else b""
    if deploy is None:
        return BalancerKey(key) if key else NO_KEY
    split_by = deploy.plan.split_by
    if split_by == "request":
        return deploy.key_for(upstream.worker.rng.randbytes(4), key)
    client = b"" if split_by == "client_ip" else hash_key(split_by, info, target, fields)
    # Each group has a vote, so a client must not reach several by changing its IPv6 address.
    return deploy.key_for(client or subscriber_network(info.address).encode(), key)


def hash_key(source: str, info: ClientInfo, target: bytes, fields: RequestFields) -> bytes:
    """Return the request's value for `source`, which is a `split_by` or `hash_by` setting."""
    kind, _, name = source.partition(":")
    if kind == "header":
        return b",".join(header_values(fields.block, name.encode()))
    if kind == "cookie":
        return (cookie_value(fields.block, name.encode()) or b"").strip(b'"')
    if kind == "query":
        # Clients differ in what they percent-encode.
        values = HeaderCookieQueryLookup(b"", target).get(source)
        return values[0].encode(errors="backslashreplace") if values else b""
    if kind == "path":
        return target.split(b"?", 1)[0]
    return client_address_key(info)


def client_address_key(info: ClientInfo) -> bytes:
    """Return the client's address as a hash key, or b"" for a Unix socket client."""
    return b"" if info.address == UNIX else info.address.encode()
