"""
What the headers and cookies that plugins declare mean for each route.

Any route may lead to an application that another route protects, and the config cannot show which
routes do. The declarations of all plugins therefore apply to all routes. So do the names of the
headers that listeners accept only from trusted proxies.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from lb.http.header_policy import DROPPED_FROM_REQUEST, is_identity_header, punctuation_to_dashes
from lb.http.headers import REQUEST_READ_ONLY, HeaderChanges, HeaderNames, is_valid_header
from lb.model import Listener
from lb.plugin.loader import DeclaredNames

# Backends verify these themselves, and other sites need the client's own.
_STANDARD_CREDENTIALS: Final = frozenset({"authorization", "cookie"})


class Removals:
    """
    What a route removes from the requests of clients.

    Attributes:
        headers: The identity headers to remove before the plugins run.
        header_changes: The changes that remove all of `headers`.
        read_headers: The identity headers that the route's plugins read as credentials. They are
            removed after the plugins have run, unless a plugin has set them.
        cookies: The private cookies of the plugins that the route does not have.
        own_headers: The identity headers of the route's own plugins. Not even a listener's
            `trusted_headers` can pass these on, because the plugins decide who the user is.
    """

    __slots__ = ("cookies", "header_changes", "headers", "own_headers", "read_headers")

    def __init__(
        self,
        headers: Iterable[str] = (),
        read_headers: Iterable[str] = (),
        cookies: Iterable[str] = (),
        own_headers: Iterable[str] = (),
    ) -> None:
        self.own_headers = frozenset(own_headers)
        self.headers = HeaderNames(headers)
        self.header_changes = HeaderChanges(remove=self.headers.names)
        self.read_headers = tuple(sorted(read_headers))
        self.cookies = tuple(each.encode() for each in cookies)


class Declarations:
    """The combined declarations of several plugins. Header names are in lower case."""

    def __init__(self, plugins: Sequence[DeclaredNames], listeners: Iterable[Listener] = ()) -> None:
        identity = {name.lower() for each in plugins for name in each.identity_headers}
        identity = {name for name in identity if is_valid_header(name, "")}  # No request has any other name.
        self._proxy_headers = frozenset(name for each in listeners for name in _custom_proxy_headers(each))
        identity |= self._proxy_headers
        # Removing X-User also removes X_User and X.User, but the reverse is not true.
        dashed = {punctuation_to_dashes(name.encode()).decode() for name in identity}
        self.identity_headers = frozenset(identity | dashed) - REQUEST_READ_ONLY  # Accord manages those.
        self.credential_headers = frozenset(
            name.lower() for each in plugins for name in each.credential_headers
        )
        self.private_cookies = frozenset(name for each in plugins for name in each.private_cookies)
        self.routing_cookies = frozenset(name for each in plugins for name in each.routing_cookies)

    def removals_for(self, own: Declarations) -> Removals:
        """Return the removals of a route whose plugins, which are among these, declare `own`."""
        headers = (self.identity_headers - _STANDARD_CREDENTIALS) | own.identity_headers
        # A plugin that reads a proxy's header must not get a client's value instead.
        read = (headers & own.credential_headers) - (self._proxy_headers - own.identity_headers)
        return Removals(
            headers - read, read, self.private_cookies - own.private_cookies, own.identity_headers
        )


def _custom_proxy_headers(listener: Listener) -> list[str]:
    """Return the headers that a listener reserves for its proxies, except those that the parser removes."""
    names = (*listener.trusted_headers, listener.client_ip_header, listener.scheme_header)
    return [
        name
        for name in names
        if name and name.encode() not in DROPPED_FROM_REQUEST and not is_identity_header(name.encode())
    ]
