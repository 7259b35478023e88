"""Decides whether a backend gets an HTTP-01 challenge (RFC 8555 8.3) for a name that Accord manages."""

import re
import zlib
from collections.abc import Iterable
from typing import Final, NamedTuple

from lb.http.paths import names_acme_challenges
from lb.http.routes.routing import Router
from lb.http.routes.value_patterns import ValueLookup
from lb.model import Listener, Route

RESPONSE_BYTES_MAX: Final = 1024  # A key authorization has fewer than 200 bytes.
_WORD: Final = re.compile(rb"[A-Za-z0-9_-]+")
_GZIP_MAGIC: Final = b"\x1f\x8b"


class ChallengeTarget(NamedTuple):
    """The route that gets a challenge, and the listener and host name with which it matches."""

    route: Route
    listener: Listener
    host: str


def find_challenge_target(
    router: Router,
    listeners: Iterable[Listener],
    arrival: Listener,
    host: str,
    path: str,
    values: ValueLookup,
) -> ChallengeTarget | None:
    """
    Return where a challenge matches a route that names the challenge directory, or None.

    The search follows a site's redirects to HTTPS and from its `redirect_from` names. The CA cannot follow
    them while the name has no certificate.
    """
    for listener in (arrival, *listeners):
        name = host
        route = router.find(listener.name, name, path, "GET", values).route
        if route is not None and route.canonical_host:
            name = route.canonical_host
            route = router.find(listener.name, name, path, "GET", values).route
        if route is None or not names_acme_challenges(route.path or ""):
            continue
        is_public = listener.tls is None or listener.tls.client_auth != "require"
        if listener is arrival or (is_public and arrival.name in route.challenge_listeners):
            return ChallengeTarget(route, listener, name)
    return None


def parse_challenge_response(body: bytes, token: str) -> str:
    """
    Return the response to a challenge in a body, which may be gzipped, or "" if it has none.

    A response is the key authorization for `token`, or a single word, as in a file that tests the route.
    Anything else is a page that the backend returns for unknown paths.
    """
    if body.startswith(_GZIP_MAGIC):
        try:
            body = zlib.decompressobj(16 + zlib.MAX_WBITS).decompress(body, RESPONSE_BYTES_MAX)
        except zlib.error:
            return ""
    text = body.strip()
    is_response = len(text) < RESPONSE_BYTES_MAX and _WORD.fullmatch(text.removeprefix(f"{token}.".encode()))
    return text.decode() if is_response else ""
