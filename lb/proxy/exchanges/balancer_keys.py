"""Derives the keys of a request that a balancer or a deploy chooses by."""

from lb.balance.two_versions import NO_KEY, BalancerKey
from lb.http.client_info import ClientInfo
from lb.http.message import RequestFields
from lb.http.request_keys import hash_key
from lb.net.ip import subscriber_network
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
