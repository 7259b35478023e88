"""
The public interface for plugin authors.

A plugin is a class in its own file:

    from dataclasses import dataclass
    from lb.plugin import Plugin, Reply, Request, reply

    class Teapot(Plugin):
        name = "teapot"

        @dataclass
        class Config:
            path: str = "/coffee"

        def on_request(self, req: Request) -> Reply | None:
            return reply(418) if req.path == self.config.path else None

Hooks run on the worker's event loop, so a hook that blocks delays every request. A hook that must
wait for I/O should be an `async def`; only its own route pays for that. `on_request` hooks run in
config order, and `on_response` hooks run in reverse order, so the first plugin sees the response as
the client will.

This module does no I/O.
"""

import inspect
import re
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass, make_dataclass
from logging import Logger
from time import monotonic
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple, Protocol

from lb.http.headers import header_pairs
from lb.http.local_reply import BODILESS
from lb.http.message import PROTOCOLS
from lb.http.reply import Reply
from lb.net.address_lists import AddressList
from lb.plugin.identity import AccessRule, Identity
from lb.plugin.message_state import (
    RequestState,
    ResponseState,
    client_request_id_of,
    cookie_of,
    identity_of,
    listener_of,
    public_host_of,
    readings_of,
    request_id_of,
    set_target,
)
from lb.plugin.protocols import Transform, Watcher
from lb.plugin.replies import checked_reply, validate_body_bytes
from lb.support.wall_clock import wall_time

if TYPE_CHECKING:
    import random


API: Final = 1  # A plugin whose `Plugin.api` differs from this is rejected.


# --- Messages ---------------------------------------------------------------------------------


class _WatcherAdapter:
    """Adapts a `Watcher` to a `Transform` that returns its input unchanged."""

    __slots__ = ("_watcher",)

    def __init__(self, watcher: Watcher) -> None:
        self._watcher = watcher

    def chunk(self, data: bytes) -> bytes:
        self._watcher.chunk(data)
        return data

    def end(self) -> bytes:
        self._watcher.end()
        return b""


class Request(RequestState):
    """
    A request that is about to be forwarded to a backend.

    A plugin's `on_request` hook can read or change the request, or answer it by returning `reply(...)`.
    Changes made after `on_request` returns do not affect what the backend receives.
    """

    # Reading the request.

    @property
    def path_readings(self) -> tuple[str, ...]:
        """
        Every way in which a backend may interpret the request's path, including `path` and
        `path_with_params`.

        Most paths have only one interpretation. Allow access by path only if your rule allows every
        interpretation. If there are too many interpretations to check, accessing this attribute ends
        `on_request`, and the client gets a 400 response.

        Letter case and a final slash are as received. Many backends ignore them, so a rule that denies
        access should ignore them too.
        """
        return readings_of(self)

    @property
    def public_host(self) -> str:
        """The host for URLs that the client will follow: a trusted X-Forwarded-Host, or else `host`."""
        return public_host_of(self)

    @property
    def original_url(self) -> str:
        """The URL that the client requested, before any plugin changed it."""
        original = Request(self._origin)
        return f"{self.scheme}://{original.host}{original.target}"

    @property
    def client_cert_subject(self) -> str:
        """The subject of the client's TLS certificate, or "" if there is no certificate or no subject."""
        certificate = self._origin.client_info.certificate
        return "" if certificate is None else certificate.subject.decode("latin-1")

    @property
    def client_cert_sans(self) -> tuple[str, ...]:
        """
        The subject alternative names of the client's TLS certificate, or () if there are none.

        Each name starts with its type: "DNS:", "URI:", "email:" or "IP:".
        """
        certificate = self._origin.client_info.certificate
        return () if certificate is None else certificate.sans

    @property
    def client_cert(self) -> bytes | None:
        """The client's verified TLS certificate in DER format, or None if the client sent no certificate."""
        certificate = self._origin.client_info.certificate
        return None if certificate is None else certificate.der

    @property
    def client_cert_headers(self) -> list[tuple[str, str]]:
        """The headers that tell backends about the client's certificate, as (name, value) pairs."""
        certificate = self._origin.client_info.certificate
        return [] if certificate is None else header_pairs(certificate.header_lines)

    @property
    def listener(self) -> str:
        """The name of the listener that received the request."""
        return listener_of(self)

    @property
    def route(self) -> str:
        """The name of the matching route, or "" if there is none."""
        return self._origin.route_labels[1]

    @property
    def upstream(self) -> str:
        """The name of the selected upstream, or "" if the route does not forward to an upstream."""
        return self._origin.route_labels[2]

    @property
    def backends(self) -> tuple[str, ...]:
        """
        The keys (identifiers) of the backends that you can pass to `prefer`. Backends with weight 0 are
        included, and so are those of the upstream's `failover`.
        """
        return self._origin.backend_keys()

    @property
    def endpoints(self) -> tuple[str, ...]:
        """
        The names of the endpoints (backend addresses) that you can pass to `prefer`.

        Each name is the backend's key. If the backend is a DNS name or a discovered service, a space and the
        resolved address follow, as in "app.example:80 10.0.0.1:80". An endpoint has the same name on every
        instance.
        """
        return self._origin.endpoint_names()

    def cookie(self, name: str) -> str | None:
        """Return the value of the first cookie with this name, or None."""
        return cookie_of(self, name)

    @property
    def client_request_id(self) -> str | None:
        """The X-Request-ID header that the client sent, or None. It is not validated."""
        return client_request_id_of(self)

    @property
    def content_length(self) -> int | None:
        """The body length in bytes, or None if the request has no Content-Length."""
        length = self._head.fields.length
        return None if length < 0 else length

    @property
    def has_body(self) -> bool:
        """Whether the request has a non-empty or chunked body."""
        fields = self._head.fields
        return fields.chunked or fields.length > 0

    @property
    def wants_upgrade(self) -> bool:
        """Whether the request asks for a protocol upgrade, such as WebSocket."""
        return bool(self._head.fields.upgrade)

    # Changing the request.

    @property
    def _request_start(self) -> str:
        """The `{request_start}` of the `headers` plugin. rack-timeout accepts only exactly three decimals."""
        return f"t={wall_time() - (monotonic() - self._origin.started):.3f}"

    @property
    def _protocol(self) -> str:
        """The `{protocol}` of the `headers` plugin."""
        return PROTOCOLS[self._head.minor].decode()

    @property
    def _received_target(self) -> str:
        """The `{target}` of the `headers` plugin, which no rewrite changes."""
        return self._head.target.decode("latin-1")

    @property
    def _received_query(self) -> str:
        """The `{query}` of the `headers` plugin."""
        return self._received_target.partition("?")[2]

    @property
    def request_id(self) -> str:
        """
        The request's ID in logs and in X-Request-ID. You can assign a new ID, which must have 1 to 128
        visible ASCII characters.
        """
        return request_id_of(self)

    @request_id.setter
    def request_id(self, value: str) -> None:
        if not re.fullmatch(r"[!-~]{1,128}", value):
            raise ValueError("a request ID must have 1 to 128 visible ASCII characters")
        self._id = value
        self.touched = True

    @property
    def identity(self) -> Identity | None:
        """The user that an authentication plugin has verified, or None. Such a plugin assigns it."""
        return identity_of(self)

    @identity.setter
    def identity(self, value: Identity | None) -> None:
        if value is not None and not isinstance(value, Identity):
            raise TypeError(f"an identity must be an Identity, not {type(value).__name__}")
        self._identity, self._lazy_identity = value, None
        self.touched = True

    @property
    def access_rules(self) -> list[AccessRule]:
        """The route's rules that apply to this client. If there are any, do not exempt it from logging in."""
        return [each for each in self.route_rules if not self.is_client_in(each._exempt)]

    def set_user(self, name: str) -> None:
        """Set `identity` to a verified user whose only claim is `user`."""
        if not isinstance(name, str):
            raise TypeError(f"a user name must be a string, not {type(name).__name__}")
        self.identity = Identity(name, {"user": name})

    def rewrite(self, target: str) -> None:
        """
        Change the path and query that are sent to the backend. The route does not change.

        Raises ValueError if `target` is not a valid request target that starts with a slash.
        """
        set_target(self, target)

    def set_host(self, host: str) -> None:
        """
        Change the Host header that the backend receives. Raises ValueError if `host` is invalid.

        The change has an effect only if the upstream's `host_header` is "preserve".
        """
        if not re.fullmatch(r"[A-Za-z0-9._~:\[\]-]{1,255}", host):
            raise ValueError(f"{host!r} is not a valid host")
        self.new_host = host.encode()
        self.touched = True

    def prefer(self, key: str) -> None:
        """
        Send the request to the backend or endpoint named by `key`.

        If it is at `limits.requests_per_backend`, the request waits for it. If it is out of service, or is a
        backup while a regular backend is in service, Accord selects another one.
        """
        if key and not isinstance(key, str):
            raise TypeError(f"a backend key must be a string, not {type(key).__name__}")
        self.preferred = key or ""
        self.touched = True

    def forbid(self, *keys: str) -> None:
        """Prevent this request from being sent to the backends or endpoints named by `keys`."""
        self.forbidden |= set(keys)
        self.touched = True

    def transform_body(self, transform: Transform) -> None:
        """Pass the body through `transform`. The request is then sent without Content-Length."""
        self.transforms = (*self.transforms, transform)
        self.resized = self.touched = True

    def watch_body(self, watcher: Watcher) -> None:
        """Forward the body unchanged, and also pass each chunk of it to `watcher`."""
        self.transforms = (*self.transforms, _WatcherAdapter(watcher))
        self.touched = True

    def replace_body(self, body: bytes) -> None:
        """Send `body` to the backend instead of the client's body, which Accord reads and discards."""
        self.new_body = validate_body_bytes(body)
        self.touched = True

    def call_at_end(self, callback: Callable[[], object]) -> None:
        """Call `callback` when this request has ended. Unlike `on_finish`, this costs others nothing."""
        self.end_callbacks = (*self.end_callbacks, (self.plugin_index, callback))
        self.touched = True


class Response(ResponseState):
    """
    A response from a backend, or from Accord itself, that is about to be sent to the client.

    A plugin's `on_response` hook can change the response, or replace it by returning `reply(...)`.
    """

    @property
    def status(self) -> int:
        """The status code. You can set it to a value from 200 to 599."""
        return self._status

    @status.setter
    def status(self, value: int) -> None:
        before = self._source.status
        if not isinstance(value, int):
            raise TypeError(f"a status must be an integer, not {type(value).__name__}")
        if not 200 <= value <= 599:
            raise ValueError(f"status {before} cannot be changed to {value}: use 200 to 599")
        if (value in BODILESS) != (before in BODILESS):
            raise ValueError(
                f"status {before} cannot be changed to {value}, because only one of them allows a body"
            )
        self._status = self.new_status = value

    def transform_body(self, transform: Transform) -> None:
        """Pass the body through `transform`. The Content-Length header is removed."""
        self.transforms = (transform, *self.transforms)
        self.resized = True

    def watch_body(self, watcher: Watcher) -> None:
        """Forward the body unchanged, and also pass each chunk of it to `watcher`."""
        self.transforms = (_WatcherAdapter(watcher), *self.transforms)


class Attempt(NamedTuple):
    """
    One attempt to send the request to a backend.

    The attempt began `started_after` seconds after the request started, and took `seconds` seconds.
    `outcome` has the same possible values as `Result.outcome`.
    """

    backend: str
    outcome: str
    started_after: float
    seconds: float


@dataclass(frozen=True, slots=True)
class Result:
    """
    The result of a finished request.

    `outcome` says how the request ended, such as "ok" or "client_closed", like the `outcome` field of the
    access log.
    """

    status: int
    outcome: str
    seconds: float
    bytes_in: int
    bytes_out: int
    backend: str
    upstream: str
    tries: tuple[Attempt, ...] = ()


# The constructor of a frozen dataclass makes one call for each field, which takes five times as long
# as ordinary assignments. This class has the same slots, so its instances can become a `Result`.
_MutableResult: Final = make_dataclass("_MutableResult", Result.__match_args__, slots=True)


def make_result(*values: object) -> Result:
    """Return `Result(*values)`, but faster. All fields must be given."""
    result: Result = _MutableResult(*values)
    result.__class__ = Result
    return result


def reply(
    status: int,
    headers: Mapping[str, str] | Iterable[tuple[str, str]] = (),
    body: str | bytes | None = None,
    *,
    outcome: str = "",
) -> Reply:
    """
    Create a response to return from `on_request` or `on_response`.

    If `status` is 400 or more and `body` is None, the body is a short description of the status.
    `outcome` is written to the access log, and can be "ok", "denied", "rate_limited" or
    "resource_limited". The default outcome is "denied" for a status of 400 or more, and "ok" otherwise.
    Status 444 closes the connection, or resets the HTTP/2 stream, without sending a response.

    Raises ValueError if the status, a header or the outcome is invalid.
    """
    return checked_reply(status, headers, body, outcome)


# The plugin base class and its context.


class Count(Protocol):
    """Increments one of a plugin's counters in `lb_plugin_events_total`."""

    def __call__(self, by: int = 1) -> None: ...


class Table(Protocol):
    """
    A fixed-size table of numbers that all workers of this instance share.

    When the table is full, Accord samples a few entries and evicts the one with the smallest value (the
    oldest, if you store timestamps). Concurrent writes from two workers can overwrite each other, which is
    acceptable for rate limits but not for exact counts.
    """

    def get(self, key: bytes) -> float:
        """Return the value for `key`, or 0.0 if there is none."""
        ...

    def put(self, key: bytes, value: float) -> None:
        """Store `value` under `key`."""
        ...


class Context(Protocol):
    """The services that a worker provides to a plugin, as `self.ctx`."""

    log: Logger
    """A logger that writes to Accord's own log. If that log is in JSON, each line names the plugin."""
    rng: random.Random
    """A random number generator. It is not suitable for secrets."""

    @property
    def instance_name(self) -> str:
        """The name of this instance."""
        ...

    @property
    def config_path(self) -> str:
        """
        The place in the config that uses this plugin, such as "route.api". The value differs for each place
        that lists the plugin.
        """
        ...

    @property
    def instances(self) -> int:
        """The number of running instances in the cluster, including this one."""
        ...

    @property
    def access_rules(self) -> tuple[AccessRule, ...]:
        """The rules of all routes that use a plugin of this name. Read it after `start`."""
        ...

    @property
    def private_cookies(self) -> frozenset[str]:
        """
        The `private_cookies` of all configured plugins. Remove them from any request that you pass on.
        Read it after `start`.
        """
        ...

    @property
    def cookie_secret(self) -> str:
        """
        The secret that Accord generates for `oidc` and the limit plugins, or "" if none needs it.
        The value changes when the operator replaces the secret. On a cluster member, it can also be "" for
        a few seconds after a start.
        """
        ...

    @property
    def configs(self) -> tuple[Any, ...]:
        """The `Config` of every place that uses a plugin of this name. Read it after `start`."""
        ...

    def address_list(self, setting: str, path: str) -> AddressList:
        """Return a `deny_file` or `allow_file` of the `ip_filter` plugin. Other plugins must not use this."""
        ...

    def is_configured_host(self, name: str) -> bool:
        """Whether a route lists this lower-case host name or a wildcard for it. Runtime names never count."""
        ...

    def now(self) -> float:
        """Return the time in seconds, from a monotonic clock that all workers of this instance share."""
        ...

    def count(self, event: str) -> Count:
        """
        Return a function that counts an occurrence of `event` in the metric `lb_plugin_events_total`.

        A plugin can use at most 100 different event names.
        """
        ...

    def table(self, name: str) -> Table:
        """Return the plugin's `Table` with this name. All workers of this instance share the table."""
        ...

    def every(self, seconds: float, call: Callable[[], None]) -> None:
        """Run the function `call` repeatedly, `seconds` apart, until the plugin stops."""
        ...

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """
        Run the coroutine `work` as a background task, which is cancelled when the plugin stops.

        A plugin can run at most 1,000 tasks at a time.
        """
        ...


class Plugin[C]:
    """
    The base class of plugins. Each worker creates a separate plugin object for each place in the config
    that uses the plugin.

    In addition to `start` and `stop`, a plugin can define these hooks:

        def on_request(self, req: Request) -> Reply | None
        def on_response(self, req: Request, res: Response) -> Reply | None
        def on_finish(self, req: Request, result: Result) -> None

    `on_request` and `on_response` can be `async def`. `on_response` is called for backend responses, and also
    for responses generated by Accord or by a later plugin in the list. If `on_request` was called for a
    request, `on_finish` is always called too.
    """

    name: ClassVar[str]
    """The name by which the config refers to the plugin. It can contain letters, digits, `_` and `-`."""
    api: ClassVar[int] = API
    """The version of the plugin API that this plugin requires."""
    authenticates: ClassVar[bool] = False
    """Whether the plugin sets `Request.identity`. A route can have one such plugin, before its rules."""
    access_rule: AccessRule | None = None
    """The rule that the plugin applies to `Request.identity`. Set this in `start`."""
    identity_headers: tuple[str, ...] = ()
    """
    Headers in which the plugin passes the user's identity to backends. Set this in `start`. To prevent
    forgery, Accord removes these headers from client requests on every route. Routes without this plugin
    keep Authorization and Cookie.
    """
    credential_headers: tuple[str, ...] = ()
    """
    Request headers from which the plugin reads credentials. Set this in `start`. On every route, the cache
    treats these headers like Authorization. If one is also an identity header, Accord removes it only after
    `on_request`, unless a plugin has set it.
    """
    credential_cookies: tuple[str, ...] = ()
    """
    Cookies from which the plugin reads credentials. Set this in `start`. On routes with this plugin,
    `cache.ignore_cookies` does not apply to these cookies.
    """
    private_cookies: tuple[str, ...] = ()
    """
    Cookies that no backend may receive. Set this in `start`. Accord removes these cookies from
    requests on routes without this plugin. On routes with this plugin, the plugin must remove the cookies
    itself.
    """
    routing_cookies: tuple[str, ...] = ()
    """
    Cookies that select a backend and do not identify a user. Set this in `start`. The response cache
    treats these cookies as if they were listed in `cache.ignore_cookies`.
    """
    session_headers: tuple[str, ...] = ()
    """
    Response headers that carry a session ID. Set this in `start`. Responses with one of these
    headers are never cached.
    """
    Config: ClassVar[type | None] = None
    """
    A dataclass that declares the plugin's settings. To reject invalid settings, raise `SettingError` or
    another ValueError in its `__post_init__` method.
    """

    config: C
    ctx: Context

    def __init__(self, config: C, ctx: Context) -> None:
        self.config = config
        self.ctx = ctx

    def start(self) -> None:
        """
        Prepare the plugin. This method is called once, before the first request.

        If `start` raises an exception during a reload, the reload fails. If `start` fails in a worker that
        starts later, such as after a crash, that worker tries again with a new plugin object.
        """

    def stop(self) -> None:
        """
        Release resources. This method is called once, after the last request or after `start` has failed.
        """


RequestHook = Callable[[Request], "Reply | Awaitable[Reply | None] | None"]
ResponseHook = Callable[[Request, Response], "Reply | Awaitable[Reply | None] | None"]
HOOKS: Final = {"on_request": ("req",), "on_response": ("req", "res"), "on_finish": ("req", "result")}


def is_async_hook(hook: object) -> bool:
    """Whether a hook is a coroutine function."""
    return inspect.iscoroutinefunction(hook)
