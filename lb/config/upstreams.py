"""The shape of `[upstream.NAME]`: backends, checks, and how both are used."""

from __future__ import annotations

from typing import Annotated

from pydantic import model_validator

from lb.balance import POLICIES
from lb.balance.outlier import FAILURES_MAX
from lb.config.addresses import BadAddressError, backend_address
from lb.config.kinds import (
    BackendAddress,
    Choice,
    FileName,
    Text,
    Whole,
    shown,
    wrong,
)
from lb.config.requests import BackendHost, OrPlugin, RequestKey, Statuses, UrlPath
from lb.config.section import (
    Bytes,
    Fraction,
    Named,
    Seconds,
    Section,
    Several,
    SomeSeconds,
    String,
    Switch,
    require_pair,
    setting,
)
from lb.model import BY_HOST

WEIGHT_MAX = 1000
CHECKS = ("http", "tcp", "grpc")


class Backend(Section):
    """One server of an upstream, as the file knows it."""

    noun = "a backend"
    later = frozenset({"ttl", "labels"})

    address: Annotated[str, BackendAddress()] = setting(..., "Where it is.", "10.0.0.5:80")
    name: Named | None = setting(None, "A name that stays when the address changes.", "app-1")
    weight: Annotated[int, Whole(0, WEIGHT_MAX)] = setting(
        1, "Its part of the traffic, against the others' weights; 0: nothing new."
    )
    backup: Switch = setting(False, "Used only where no other backend is left.")

    @property
    def key(self) -> str:
        """What it is called in URLs, metrics and hashing."""
        return self.name if self.name is not None else self.address

    @model_validator(mode="before")
    @classmethod
    def _from_text(cls, value: object) -> object:
        return {"address": value} if isinstance(value, str | int | float) else value


class Health(Section):
    """An active check: made only with a path, or with another type than "http"."""

    noun = "a health check"

    type: Annotated[str, OrPlugin(CHECKS)] = setting(
        "http",
        '"http" asks for path; "tcp" only connects; "grpc" asks its health service; others are'
        " what plugins bring.",
    )
    path: Annotated[str, UrlPath(query=True)] | None = setting(
        None, "What to ask for; without it there is no check.", "/healthz"
    )
    interval: SomeSeconds = setting(5.0, "From check to check, give or take a fifth.")
    timeout: SomeSeconds = setting(2.0, "How long one check may take, connecting included.")
    rise: Annotated[int, Whole(1, 100)] = setting(2, "Good checks in a row that make it healthy.")
    fall: Annotated[int, Whole(1, 100)] = setting(3, "Bad checks in a row that make it unhealthy.")
    expect: Annotated[str, Statuses()] = setting("200-399", "The statuses that are good.")
    port: Annotated[int, Whole(1, 65535)] | None = setting(
        None, "Check this port, not the backend's own.", 8081
    )
    tls: Switch = setting(True, "false: https:// backends too are checked in plain HTTP.")
    host: String | None = setting(
        None, "The Host to send; default: the upstream's, or the backend's own."
    )
    body: Annotated[str, Text(lines=True)] | None = setting(
        None, "Text that the answer's body must hold.", "ok"
    )

    service: String | None = setting(
        None, 'For "grpc": the service to ask for; default: the whole server.', "helloworld.Greeter"
    )

    @property
    def active(self) -> bool:
        """Whether there is anything to check."""
        return self.type != "http" or self.path is not None

    @property
    def type_plugin(self) -> str:
        """The check of a plugin that is made, "" if it is one of ours."""
        return "" if self.type in CHECKS else self.type

    @property
    def expected(self) -> tuple[tuple[int, int], ...]:
        """The good statuses as ranges, both ends included."""
        found = (part.split("-") for part in self.expect.split(","))
        return tuple((int(ends[0]), int(ends[-1])) for ends in found)


class Outlier(Section):
    """Ejection: what real traffic shows takes a backend out for a while."""

    noun = "outlier ejection"

    errors: Annotated[int, Whole(0, FAILURES_MAX)] = setting(
        5, "Failures in a row, of one worker, that take it out; 0: never."
    )
    within: SomeSeconds = setting(10.0, "All of them in this time, or they do not count.")
    eject: SomeSeconds = setting(
        10.0, "For how long; each time soon after another once more as long."
    )
    ejected_max: Fraction = setting(
        0.5, 'Of the backends, at most; one always may, the last never. "0%": none.'
    )


class Retries(Section):
    """When another backend is asked."""

    noun = "an upstream's retries"

    attempts: Annotated[int, Whole(1, 10)] = setting(
        2, "All tries of one request, the first included."
    )
    budget: Fraction = setting(
        0.2,
        "Retries under way, at most, as a share of running requests; but all that run when a"
        " backend dies.",
    )
    statuses: Several[Annotated[int, Whole(400, 599)]] = setting(
        [],
        "Answers after which an idempotent request is taken elsewhere; 404 for mirrors of which"
        " some lag behind.",
        [502, 503, 504],
    )
    non_idempotent: Switch = setting(
        False, "Repeat POST and the like too: only where backends can take one twice."
    )


class UpstreamTimeouts(Section):
    """How long a backend may take."""

    noun = "an upstream's timeouts"

    connect: SomeSeconds = setting(3.0, "To connect; then the next backend is tried.")
    response_header: SomeSeconds = setting(
        60.0, "From the request to the end of the answer's head; then 504."
    )
    stall: SomeSeconds = setting(60.0, "How long an answer may pause between two reads.")
    tunnel: SomeSeconds = setting(
        3600.0, "How long both sides of a WebSocket may be silent, or a stream of events."
    )


class Keepalive(Section):
    """Connections to backends that are kept for the next request."""

    noun = "an upstream's keepalive"

    idle_max: Annotated[int, Whole(0, 10_000)] = setting(
        128, "Unused connections kept for each backend, in each worker."
    )
    idle: Seconds = setting(
        4.0, "How long an unused one is kept; shorter than the backends' own time."
    )


class Drain(Section):
    """How a backend leaves that still has requests."""

    noun = "an upstream's drain"

    soft: Seconds = setting(30.0, "How long what runs goes on undisturbed.")
    force: Seconds = setting(300.0, "When the rest of it is cut.")

    @model_validator(mode="after")
    def _in_order(self) -> Drain:
        if self.force < self.soft:
            raise wrong("force comes before soft", "make it the longer one", at=("force",))
        return self


class UpstreamLimits(Section):
    """How much backends get at a time."""

    noun = "an upstream's limits"

    requests_per_backend: Annotated[int, Whole(0, 1_000_000)] = setting(
        0, "Requests that one backend works on at a time; 0: no limit."
    )
    queue: Annotated[int, Whole(0, 100_000)] = setting(
        100, "Requests that wait when every backend is at its limit."
    )
    queue_timeout: SomeSeconds = setting(1.0, "How long each waits; then 503.")


class Buffer(Section):
    """What is held for slow clients, so that they keep no backend busy."""

    noun = "an upstream's buffer"

    request: Bytes = setting(
        0, "Of each request's body, in memory; a backend gets it once it is whole.", "64KiB"
    )
    response: Bytes = setting(
        0, "Of each response, in memory, while its client reads slower than it comes.", "256KiB"
    )
    disk: Bytes = setting(
        0, "Of either, beyond that, in a file below $TMPDIR, else /var/tmp.", "100MiB"
    )

    @model_validator(mode="after")
    def _fits(self) -> Buffer:
        if self.disk and not (self.request or self.response):
            raise wrong(
                "disk means nothing without request or response",
                'add response = "256KiB"',
                at=("disk",),
            )
        return self


class UpstreamTls(Section):
    """TLS with backends whose address begins with https://."""

    noun = "an upstream's tls"

    verify: Switch = setting(True, "Speak only with whom their certificate says we mean.")
    ca: Annotated[str, FileName(empty=True)] = setting(
        "", "A PEM file with the authorities to accept; default: the system's.", "backends-ca.pem"
    )
    server_name: Annotated[str, Text(empty=True)] = setting(
        "",
        'The name to ask for and to expect; default: the address\'s own. "host": the one in each'
        " request's Host, as servers of many sites want it.",
        "api.internal",
    )
    cert: Annotated[str, FileName(empty=True)] = setting(
        "", "A certificate to show, in PEM.", "lb.pem"
    )
    key: Annotated[str, FileName(empty=True)] = setting("", "Its private key, in PEM.", "lb.key")

    @model_validator(mode="after")
    def _fits(self) -> UpstreamTls:
        require_pair(self.cert, self.key)
        if self.server_name:
            try:
                host = backend_address(f"{self.server_name}:443").host
            except BadAddressError as error:
                raise wrong(
                    f"{shown(self.server_name)} is not a host", error.hint, at=("server_name",)
                ) from None
            assert host, "an address has one"
        if self.ca and not self.verify:
            raise wrong("ca means nothing without verify", "leave one out", at=("ca",))
        return self


class Upstream(Section):
    """A named set of backends, with one way of choosing among them."""

    noun = "an upstream"

    balance: Annotated[str, OrPlugin(tuple(POLICIES), also=(("weighted", "round_robin"),))] = (
        setting("round_robin", "How to choose; every way honours weights.")
    )
    hash_key: Annotated[str, RequestKey(("client_ip", "path"))] = setting(
        "client_ip", 'For "hash": "client_ip", "header:NAME", "cookie:NAME" or "path".'
    )
    backends: Several[Backend] | None = setting(
        None,
        "The backends. Left out: the file says nothing about them. []: none.",
        ["10.0.0.4:80", {"address": "10.0.0.5:80", "weight": 3}],
    )
    health: Health | None = setting(None, "The active check.", {"path": "/healthz"})
    outlier: Outlier = setting(Outlier(), "What real traffic shows.")
    slow_start: Seconds = setting(
        0.0, "From little to all of its share, after a recovery or when it joins."
    )
    panic_threshold: Fraction = setting(
        0.3, 'Less than this usable: health is ignored, visibly; "0%": never.'
    )
    active_min: Fraction = setting(
        0.0, "A change that would leave fewer active backends is refused."
    )
    retries: Retries = setting(Retries(), "When another is asked.")
    timeouts: UpstreamTimeouts = setting(UpstreamTimeouts(), "How long a backend may take.")
    limits: UpstreamLimits = setting(UpstreamLimits(), "How much backends get at a time.")
    buffer: Buffer = setting(
        Buffer(), "What is held for slow clients, so that they keep no backend busy."
    )
    keepalive: Keepalive = setting(Keepalive(), "Connections kept for the next request.")
    drain: Drain = setting(Drain(), "How a backend leaves that still has requests.")
    tls: UpstreamTls = setting(UpstreamTls(), "TLS with backends that are https://.")
    host_header: Annotated[str, BackendHost()] = setting(
        "preserve", 'The Host that backends see: "preserve", "backend" (its address), or a name.'
    )
    protocol: Annotated[str, Choice(("http/1.1", "h2"))] = setting(
        "http/1.1",
        'What its backends are spoken to in; "h2", as gRPC needs it: agreed on with TLS, from the'
        " first octet on without.",
    )
    proxy_protocol: Annotated[str, Choice(("off", "v1", "v2"))] = setting(
        "off",
        "Begin each connection with a PROXY header that says whose it is; clients then share none.",
    )
    via: Switch = setting(
        True, "Name ourselves in Via; nginx and IIS do not compress for requests that have one."
    )
    underscores_in_headers: Switch = setting(
        False,
        "Pass on header fields with `_` in their names, as api_key, but for those that WSGI and"
        " CGI would take for another.",
    )

    @model_validator(mode="after")
    def _backends_differ(self) -> Upstream:
        seen: dict[str, int] = {}
        for index, backend in enumerate(self.backends or ()):
            if backend.key in seen:
                raise wrong(
                    f"{shown(backend.key)} is here twice",
                    "give them different names, or one of them more weight",
                    at=("backends", str(index)),
                )
            seen[backend.key] = index
        return self

    @model_validator(mode="after")
    def _connections_are_shared(self) -> Upstream:
        if self.protocol == "h2" and self.proxy_protocol != "off":
            raise wrong(
                "a PROXY header says whose a connection is, and in HTTP/2 many clients share one",
                "leave one out",
                at=("proxy_protocol",),
            )
        if self.protocol == "h2" and self.tls.server_name == BY_HOST:
            raise wrong(
                "in HTTP/2 requests for many names share a connection",
                "write the name itself, or leave out protocol",
                at=("tls", "server_name"),
            )
        return self

    @property
    def balance_plugin(self) -> str:
        """The balancer of a plugin that is used, "" if it is one of ours."""
        return "" if self.balance in POLICIES else self.balance
