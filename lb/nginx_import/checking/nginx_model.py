"""
Works out whether nginx refuses a single request.

It runs a server's rules for that request alone, so it shares nothing with the translation of routes, their
order, or their plugins. It stops after the access checks, because the rest depends on the disk.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final, NamedTuple
from urllib.parse import unquote

from lb.http.paths import normalise_path
from lb.http.regex import compile_regex
from lb.http.routes.host_patterns import patterns_that_cover
from lb.http.routes.value_patterns import HeaderCookieQueryLookup, ValueLookup, ValuePattern
from lb.nginx_import.samples import SampleUrl
from lb.nginx_import.semantics import expressions
from lb.nginx_import.semantics.filters import HeaderRefusal
from lb.nginx_import.semantics.locations import PathKind, PathSet
from lb.nginx_import.semantics.processing import ConfigContext, Processing, ServerRules
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.semantics.requests import Origin, RequestClass, ValueTest
from lb.nginx_import.semantics.servers import host_names, is_name_pattern, written_names
from lb.nginx_import.syntax.tree import Directive, NginxConfig
from lb.nginx_import.translation.listeners import Port, find_ports, translate_listener

STRANGER: Final = "198.19.255.254"  # Reserved for benchmarks (RFC 2544), so few configs name it.
_CACHED_MAX: Final = 256  # Patterns, and lists of addresses.


class Admission(Enum):
    """Whether nginx serves a request without credentials."""

    SERVED = auto()
    NEEDS_LOGIN = auto()
    REFUSED = auto()  # Or a rule that the importer does not understand may refuse it.


class NginxOutcome(NamedTuple):
    """What nginx does with a request from the address `client`, and the directive that causes it."""

    admission: Admission
    rule: Directive
    client: str = STRANGER


class NginxPort:
    """An address on which nginx listens, with its servers by name."""

    def __init__(self, port: Port) -> None:
        self.port = port
        self.clients = translate_listener(port, ImportReport())[1]
        self.scheme = "https" if "ssl" in port.flags else "http"
        self.patterns = [
            (name, server)
            for server in port.servers
            for name in written_names(server)
            if is_name_pattern(name)
        ]
        self._named: dict[str, Directive] = {}
        for server in port.servers:
            for name in host_names(server):
                self._named.setdefault(name, server)

    def named_server(self, host: str) -> Directive | None:
        """Return the server that has a host name, or a leading wildcard for it."""
        return next((self._named[each] for each in patterns_that_cover(host) if each in self._named), None)

    def server_for(self, host: str) -> Directive:
        """Return the server that gets a host name. Raises UntranslatableError for an unsupported pattern."""
        if server := self.named_server(host):
            return server
        wildcards = [each for each in self.patterns if not each[0].startswith("~")]
        for name, server in sorted(wildcards, key=lambda each: -len(each[0])):
            if host.startswith(name.lower().removesuffix("*")):
                return server
        for name, server in self.patterns:
            if name.startswith("~") and compile_regex(expressions.to_re2(server, name[1:])).matches(host):
                return server
        return self.port.default


@dataclass(slots=True, kw_only=True)
class _SingleRequest(RequestClass):
    values: ValueLookup

    def passes(self, test: ValueTest) -> bool:
        key = test.name if test.key == "header" else f"{test.key}:{test.name}"
        return _matches(test.pattern, self.values(key))


class NginxModel:
    """The ports and the rules of an nginx config."""

    def __init__(self, config: NginxConfig) -> None:
        self._context = ConfigContext(config)  # Its report is not shown.
        self._rules: dict[Directive, ServerRules] = {}
        self.ports: dict[tuple[str, int], list[NginxPort]] = {}  # By scheme and number.
        for port in map(NginxPort, find_ports(config.http, self._context.report)):
            self.ports.setdefault((port.scheme, port.port.listen.port), []).append(port)

    def outcomes(self, port: NginxPort, sample: SampleUrl) -> list[NginxOutcome]:
        """
        Return the outcome for a stranger, followed by that for an address that a `deny` singles out, if any.

        Raises:
            ClientError: The path is invalid.
        """
        block = "".join(f"\r\n{name}: {value}" for name, value in sample.headers)
        values = HeaderCookieQueryLookup(block.encode(), sample.target.encode()).get
        origin = Origin(sample.host, sample.scheme, sample.port, port.clients)
        request = _SingleRequest(origin, sample.method, values=values)
        paths = PathSet(PathKind.EXACT, unquote(normalise_path(sample.path)))
        try:
            state = self._rules_of(port.server_for(sample.host)).process(request, paths, None)
            if answer := _answer(state, values):
                return [answer]
            # Behind a proxy, such an address might be a proxy's own.
            denied = [] if port.clients.trust.proxies else _denied_addresses(state.scope)
            return [_check_access(state, each) for each in (STRANGER, *denied)]
        except UntranslatableError as error:
            return [NginxOutcome(Admission.REFUSED, error.directive)]

    def _rules_of(self, server: Directive) -> ServerRules:
        if server not in self._rules:
            self._rules[server] = ServerRules(self._context, server)
        return self._rules[server]


def _answer(state: Processing, values: ValueLookup) -> NginxOutcome | None:
    """Return the outcome of a `return` or a redirect, which come before the access checks."""
    for refusal in state.filters.values():
        if _is_filtered(refusal, next(iter(values(refusal.header)), "")):
            return NginxOutcome(Admission.REFUSED, refusal.action)
    if state.answer is None:
        return None
    status = state.answer.status
    pages = (each.args for each in state.scope.inherited("error_page"))
    is_replaced = any(str(status) in each and each[-2].startswith("=") for each in pages)
    return NginxOutcome(
        Admission.SERVED if status < 400 or is_replaced else Admission.REFUSED, state.answer.directive
    )


def _is_filtered(refusal: HeaderRefusal, value: str) -> bool:
    return any(_matches(each, [value]) if each else not value for each in refusal.patterns)


def _matches(pattern: str, values: Sequence[str]) -> bool:
    try:
        return _value_pattern(pattern).matches(values)
    except ValueError:
        return False  # The loader refuses this pattern too, so its requests are closed in any case.


@lru_cache(maxsize=_CACHED_MAX)
def _value_pattern(pattern: str) -> ValuePattern:
    return ValuePattern(pattern)


def _check_access(state: Processing, client: str) -> NginxOutcome:
    scope = state.scope
    owner = _address_block(scope)
    rule = _first_address_rule(owner, client) if owner else None
    logins = [
        each
        for name in ("auth_basic", "auth_request")
        for each in scope.inherited(name)[-1:]
        if state.variables.text(each, each.args[0]) != "off"
    ]
    one_is_enough = any(each.args == ("any",) for each in scope.inherited("satisfy"))
    if rule is not None and rule.name == "deny" and not (one_is_enough and logins):
        return NginxOutcome(Admission.REFUSED, rule, client)
    if logins and not (one_is_enough and rule is not None and rule.name == "allow"):
        return NginxOutcome(Admission.NEEDS_LOGIN, logins[0], client)
    return NginxOutcome(Admission.SERVED, state.location, client)


def _address_block(scope: Directive) -> Directive | None:
    """Return the block whose `allow` and `deny` apply."""
    return next((each for each in scope.scopes() if each.find("allow") or each.find("deny")), None)


@lru_cache(maxsize=_CACHED_MAX)
def _first_address_rule(block: Directive, client: str) -> Directive | None:
    address = ip_address(client)
    for rule in block.find("allow", "deny"):
        if rule.args[0] == "all" or ((network := _network_of(rule)) and address in network):
            return rule
    return None


def _denied_addresses(scope: Directive) -> list[str]:
    owner = _address_block(scope)
    network = _network_of(rule) if owner and (rule := owner.first("deny")) else None
    return [str(network[-1])] if network else []


def _network_of(rule: Directive) -> IPv4Network | IPv6Network | None:
    try:
        return ip_network(rule.args[0], strict=False)
    except ValueError:
        return None  # `all`, `unix:`, or a mistake for which the translation closes the block.
