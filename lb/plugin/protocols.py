"""The interfaces of the objects that supply a plugin's messages, and of those that process their bodies."""

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from lb.http.client_info import ClientInfo
    from lb.http.message import RequestHead, ResponseFields
    from lb.model import Listener


class Transform(Protocol):
    """
    Changes a body while it is streamed. Accord does not limit how much data a transform buffers, so the
    transform must set its own limit.
    """

    def chunk(self, data: bytes) -> bytes:
        """Process one chunk of the body, and return the bytes to forward now. The result can be empty."""
        ...

    def end(self) -> bytes:
        """Called after the last chunk. Return any buffered bytes that must still be forwarded."""
        ...


class Watcher(Protocol):
    """
    Observes a body without changing it. Accord does not limit how much data a watcher keeps, so the watcher
    must set its own limit.
    """

    def chunk(self, data: bytes) -> None:
        """Called with each chunk of the body."""
        ...

    def end(self) -> None:
        """Called after the last chunk. It is not called if the transfer of the body is aborted."""
        ...


class RequestSource(Protocol):
    """The data source of a `Request`. The proxy's exchange object implements it."""

    @property
    def head(self) -> RequestHead: ...
    @property
    def client_info(self) -> ClientInfo: ...
    @property
    def listener(self) -> Listener: ...
    @property
    def route_labels(self) -> tuple[str, str, str]: ...  # listener, route, upstream
    @property
    def site_name(self) -> str: ...  # "" if the route belongs to no site
    @property
    def request_id(self) -> bytes: ...
    @property
    def started(self) -> float: ...  # monotonic time, in seconds
    @property
    def has_empty_body(self) -> bool: ...  # False while a body may still arrive

    def backend_keys(self) -> tuple[str, ...]: ...
    def endpoint_names(self) -> tuple[str, ...]: ...
    def endpoint_level(self, name: str) -> int: ...  # see `lb.proxy.exchanges.standby_levels`
    def is_endpoint_in_service(self, name: str) -> bool: ...
    def sent_host(self) -> bytes: ...  # empty if the backend gets its own address


class HeadSource(Protocol):
    """The data source of a `Response`: the response head."""

    @property
    def status(self) -> int: ...
    @property
    def fields(self) -> ResponseFields: ...
