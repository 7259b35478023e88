"""
Decides what happens to a request before its plugins run.

The workers act on the decision, `lb explain` words it, and `lb import nginx` checks its result with it.
"""

from enum import Enum, auto
from typing import Final, NamedTuple

from lb.errors import ClientError
from lb.http.access.acme_challenges import find_challenge_target
from lb.http.access.ambiguity import PathReadings, route_request
from lb.http.blocklist import BLOCKED_REPLY
from lb.http.client_info import ClientInfo
from lb.http.header_policy import AUTH_CHECK_HEADER, AUTH_CHECK_VIA, MAX_FORWARDS_METHODS
from lb.http.message import RequestFields, RequestHead
from lb.http.paths import ACME_CHALLENGE_PATH, normalise_path
from lb.http.reply import AWAITS_ROLLOUT, Reply
from lb.http.request_keys import split_key
from lb.http.routes.maintenance import MAINTENANCE_REPLY
from lb.http.routes.match import NOT_FOUND, Match
from lb.http.routes.routing import normalise_host, pick_split_upstream
from lb.http.routes.routing_rules import RoutingRules
from lb.http.routes.value_patterns import HeaderCookieQueryLookup
from lb.http.target import split_absolute_target
from lb.model import DENIED, Listener, PluginUse, Route

VIA_LOOPS_MAX: Final = 4  # An instance may legitimately route to its own listener once or twice.

_FINAL_OPTIONS: Final = Reply(200, "ok", body="")
_FINAL_TRACE: Final = Reply(405, "no_route", "the TRACE method is not allowed", (("Allow", ""),))
# After a 421, a browser repeats the request on a new connection (RFC 9110 15.5.20).
_PASSED_THROUGH: Final = Reply(
    421, "no_route", "this host uses TLS passthrough, so it needs its own connection"
)
_CERTIFICATE_NOT_ASKED: Final = Reply(
    421, DENIED, "this host requires a client certificate, so it needs its own connection"
)
_NO_CERTIFICATE: Final = Reply(403, DENIED, "a client certificate is required")


class Reason(Enum):
    """The rule that settles a request. The rules apply in this order."""

    BLOCKED = auto()
    FINAL_HOP = auto()
    ACME_CHALLENGE = auto()
    PASSED_THROUGH = auto()
    AWAITS_ROLLOUT = auto()
    READINESS_PROBE = auto()
    NO_CERTIFICATE = auto()
    MAINTENANCE = auto()
    ROUTE = auto()  # No other rule applies, so the request gets what its match says.


class Challenge(NamedTuple):
    """An ACME challenge that is routed on `listener`. `own_reply` has Accord's key authorization."""

    listener: Listener
    token: str
    own_reply: Reply


class Unrouted(NamedTuple):
    """The decision about a request that does not reach the router."""

    reason: Reason
    head: RequestHead
    reply: Reply


class Routed:
    """
    The decision about a request that has been routed.

    Attributes:
        listener: The listener whose routes apply. For a `challenge`, it may not be the one of the connection.
        head: The request, in origin-form.
        outgoing: The request for the plugins and the backend, whose path may have been normalised.
        target: The path and query as they were received.
        path: The normalised path.
        upstream: None if the match has none, or if a traffic split picks one at random.
        reply: The response for `reason`. It is None for `ROUTE`, and for `READINESS_PROBE`.
        stranger: Why maintenance mode refuses a client whose own address is allowed, or "".
    """

    __slots__ = (
        "challenge", "client", "head", "host", "listener", "match", "outgoing", "path", "reason", "reply",
        "stranger", "target", "upstream", "values",
    )  # fmt: skip

    def __init__(
        self,
        listener: Listener,
        client: ClientInfo,
        head: RequestHead,
        target: bytes,
        values: HeaderCookieQueryLookup,
    ) -> None:
        self.listener = listener
        self.client = client
        self.head = head
        self.outgoing = head
        self.target = target
        self.values = values
        self.host = normalise_host(head.fields.host)
        self.path = ""
        self.match: Match = NOT_FOUND
        self.reason: Reason = Reason.ROUTE
        self.upstream: str | None = None
        self.reply: Reply | None = None
        self.challenge: Challenge | None = None
        self.stranger = ""


def decide_request(
    rules: RoutingRules, listener: Listener, peer: ClientInfo, head: RequestHead
) -> Routed | Unrouted:
    """
    Decide what happens to a request that `peer` sends to `listener`.

    If `peer` is a trusted proxy, a routed request also gets the identity headers that it may pass on.

    Raises:
        ClientError: The request is ambiguous, has a malformed target, or is in a loop.
    """
    screened = screen_request(rules, listener, peer, head)
    if screened is not None:
        return screened
    # A path under `/.well-known` is never `normalised`, because of the leading dot.
    token = "" if head.normalised else _own_challenge_token(rules, head)
    if token:
        return _decide_challenge(rules, listener, peer, head, token)
    return _route(rules, listener, peer, head, None)


def screen_request(
    rules: RoutingRules, listener: Listener, peer: ClientInfo, head: RequestHead
) -> Unrouted | None:
    """Apply the first rules of `decide_request`, which a request with a cached route must pass too."""
    fields = head.fields
    if rules.blocks.clients is not None and is_blocked(rules, listener, peer, head):
        return Unrouted(Reason.BLOCKED, head, BLOCKED_REPLY)
    if fields.via:
        _reject_loop(rules, listener, peer, fields)
    if not fields.max_forwards and head.method in MAX_FORWARDS_METHODS:  # RFC 9110 7.6.2
        return Unrouted(Reason.FINAL_HOP, head, _FINAL_OPTIONS if head.method == b"OPTIONS" else _FINAL_TRACE)
    return None


def is_blocked(rules: RoutingRules, listener: Listener, peer: ClientInfo, head: RequestHead) -> bool:
    """Whether `lb client block` refuses a request. It refuses no readiness probe."""
    blocked = rules.blocks.clients
    if blocked is None or rules.client_of(listener, peer, head.fields).address not in blocked:
        return False
    return not is_readiness_probe(listener, head.target)


def is_readiness_probe(listener: Listener, target: bytes) -> bool:
    """Whether a request is for exactly the listener's `ready_path`."""
    ready = listener.ready_path
    return ready is not None and target == ready.encode()


def plugins_for(rules: RoutingRules, listener: Listener, route: Route | None) -> tuple[PluginUse, ...]:
    """Return the plugins of a route and of the sections around it, in the order in which they run."""
    return (*rules.global_plugins, *listener.plugins, *(route.plugins if route is not None else ()))


def _reject_loop(rules: RoutingRules, listener: Listener, peer: ClientInfo, fields: RequestFields) -> None:
    """Raise ClientError if Via shows a loop (RFC 9110 7.6), or a check of `forward_auth` that came back."""
    if fields.via.count(rules.via) >= VIA_LOOPS_MAX:
        raise ClientError(
            508, "proxy loop detected: the request has passed through this proxy too many times"
        )
    if AUTH_CHECK_VIA in fields.via:
        trusted_headers = rules.client_of(listener, peer, fields).trusted_headers
        if AUTH_CHECK_HEADER.encode() not in trusted_headers:
            raise ClientError(508, "a check of forward_auth must not pass through a listener")


def _own_challenge_token(rules: RoutingRules, head: RequestHead) -> str:
    """Return the token of an HTTP-01 challenge (RFC 8555 8.3) for a name that Accord manages, or ""."""
    challenge = ACME_CHALLENGE_PATH.fullmatch(head.target)
    if challenge is None or head.method != b"GET" or not rules.acme_thumbprint:
        return ""
    host = normalise_host(head.fields.host)
    is_ordered = host in rules.acme_hosts or rules.runtime_hosts.needs_certificate(host)
    return challenge[1].decode() if is_ordered else ""  # Otherwise it may be for a backend's ACME client.


def _decide_challenge(
    rules: RoutingRules, listener: Listener, peer: ClientInfo, head: RequestHead, token: str
) -> Routed | Unrouted:
    fields, host = head.fields, normalise_host(head.fields.host)
    reply = Reply(200, "ok", body=f"{token}.{rules.acme_thumbprint}")
    client = rules.client_of(listener, peer, fields)
    values = HeaderCookieQueryLookup(fields.block, head.target, client, listener).get
    with head.work_budget():
        target = find_challenge_target(
            rules.router, rules.listeners.values(), listener, host, head.target.decode(), values
        )
    has_body = fields.chunked or fields.length > 0  # No CA sends one.
    if target is None or has_body or host in rules.acme_reserved_hosts:
        return Unrouted(Reason.ACME_CHALLENGE, head, reply)
    if target.host != host:
        head = head.with_host_and_target(target.host.encode(), head.target)
    if fields.upgrade:  # A tunnel would replace the filter that reads the response.
        head = head.without_upgrade()
    return _route(rules, listener, peer, head, Challenge(target.listener, token, reply))


def _route(
    rules: RoutingRules, arrival: Listener, peer: ClientInfo, head: RequestHead, challenge: Challenge | None
) -> Routed | Unrouted:
    head, target = (head, head.target) if head.target[:1] == b"/" else _to_origin_form(head)
    fields, listener = head.fields, arrival if challenge is None else challenge.listener
    received = target.partition(b"?")[0].decode("ascii")
    path = received if head.normalised else normalise_path(received)
    trust = rules.proxy_trust.get(arrival.name)
    client = peer if trust is None else trust.accept_request(fields, peer)
    values = HeaderCookieQueryLookup(fields.block, target, client, arrival)
    routed = Routed(listener, client, head, target, values)
    if rules.sni_routers and _is_passed_through(rules, arrival, routed):
        return Unrouted(Reason.PASSED_THROUGH, head, _PASSED_THROUGH)

    method = head.method.decode("ascii")
    match = route_request(rules.router, listener.name, routed.host, path, method, values, head)
    routed.path, routed.match, routed.upstream, routed.challenge = path, match, match.upstream, challenge
    route = match.route
    if route is not None and route.split:
        key = split_key(route.split_by, client, target, fields)
        routed.upstream = pick_split_upstream(route, key) if key else None

    if rules.awaits_rollout:
        routed.reason, routed.reply = Reason.AWAITS_ROLLOUT, AWAITS_ROLLOUT
    elif listener.ready_path and is_readiness_probe(listener, target):
        routed.reason = Reason.READINESS_PROBE
    elif route is not None and route.requires_client_cert and peer.certificate is None:
        routed.reason = Reason.NO_CERTIFICATE
        routed.reply = _NO_CERTIFICATE if peer.unasked_name is None else _CERTIFICATE_NOT_ASKED
    elif route is not None and not rules.maintenance.is_empty:
        _apply_maintenance(rules, arrival, route, routed)
    if path != received:
        routed.outgoing = _with_safe_target(rules, routed, received)
    return routed


def _to_origin_form(head: RequestHead) -> tuple[RequestHead, bytes]:
    """Return the request to forward and the path to route by, for a target that is a URL or `*`."""
    if head.target == b"*":  # RFC 9112 3.2.4
        if head.method != b"OPTIONS":
            raise ClientError(400, "malformed request target")
        return head, b"/"
    authority, path = split_absolute_target(head.target)
    whole_server = head.method == b"OPTIONS" and head.target.endswith(b"//" + authority)
    return head.with_host_and_target(authority, b"*" if whole_server else path), path


def _is_passed_through(rules: RoutingRules, arrival: Listener, routed: Routed) -> bool:
    """Whether the host has a passthrough route. A browser reuses a connection for other names (RFC 9113)."""
    router = rules.sni_routers.get(arrival.name)
    if router is None or not router.is_passed_through(routed.host):
        return False
    return not is_readiness_probe(arrival, routed.head.target)


def _apply_maintenance(rules: RoutingRules, arrival: Listener, route: Route, routed: Routed) -> None:
    if not rules.maintenance.refuses(route, routed.client.verified_address):
        block = routed.head.fields.block
        routed.stranger = rules.maintenance.refused_stranger(route, arrival, routed.client, block)
        if not routed.stranger:
            return
    routed.reason, routed.reply = Reason.MAINTENANCE, MAINTENANCE_REPLY


def _with_safe_target(rules: RoutingRules, routed: Routed, received: str) -> RequestHead:
    """Return the request with its path normalised if a backend might otherwise serve a protected path."""
    head, listener = routed.head, routed.listener
    plugins = [use.plugin for use in plugins_for(rules, listener, routed.match.route)]
    readings = PathReadings(rules.router, listener.name, routed.host, head.method.decode(), routed.values.get)
    with head.work_budget():
        if not readings.must_forward_normal_path(received, routed.match, plugins):
            return head
    _, mark, query = head.target.partition(b"?")
    return head.with_target(routed.path.encode() + mark + query)
