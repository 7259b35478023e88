"""How the protection and the destinations of two routes compare."""

from dataclasses import replace
from typing import Any, Final

import pytest

from lb.http.routes.match import CLIENT_AUTH, NOT_FOUND, UNPROTECTED, Match, MatchKind, missing_checks
from lb.model import DENIED, NO_ROUTE, FastCgi, Files, PluginUse, Respond, Route

LOGIN: Final = PluginUse("basic_auth", "route.a", "closed", "{}")
COMPRESS: Final = PluginUse("compress", "route.a", "closed", "{}")
LIMIT: Final = PluginUse("rate_limit", "route.a", "closed", "{}")
SPLIT: Final = (("app", 0.5), ("canary", 0.5))
FILES: Final = Files("/srv/site")
PHP: Final = FastCgi(root="/srv/site")


def match(**settings: Any) -> Match:
    route = Route("r", **settings)
    return Match(MatchKind.RESPOND if route.respond else MatchKind.FORWARD, route, route.upstream)


@pytest.mark.parametrize(
    ("own", "other", "misses_plugin", "is_bypassed"),
    [
        (match(plugins=(LOGIN,)), UNPROTECTED, True, True),
        (match(plugins=(LOGIN,)), match(plugins=(COMPRESS, LOGIN)), False, False),
        (match(plugins=(LOGIN,)), match(plugins=(replace(LOGIN, settings='{"a": 1}'),)), True, True),
        (match(plugins=(LOGIN,)), match(respond=Respond(200)), False, False),
        (match(plugins=(LOGIN,)), NOT_FOUND, False, False),
        (match(plugins=(COMPRESS, LOGIN)), match(plugins=(LOGIN,)), True, False),
        (match(plugins=(COMPRESS, LOGIN)), match(plugins=(COMPRESS,)), True, True),
        (match(requires_client_cert=True), UNPROTECTED, True, True),
        (match(requires_client_cert=True), match(), True, True),
        (match(requires_client_cert=True), match(requires_client_cert=True), False, False),
        (match(requires_client_cert=True, respond=Respond(200)), match(), True, True),
        (match(respond=Respond(400)), match(), False, True),
        (match(respond=Respond(399)), match(), False, False),
        (UNPROTECTED, match(), False, False),
    ],
)
def test_what_another_route_would_skip(
    own: Match, other: Match, misses_plugin: bool, is_bypassed: bool
) -> None:
    assert own.has_plugin_missing_from(other) is misses_plugin
    assert own.is_bypassed_by(other) is is_bypassed


@pytest.mark.parametrize(
    ("own", "other", "is_missing"),
    [
        (match(plugins=(LIMIT,)), UNPROTECTED, True),
        (match(plugins=(LIMIT,)), match(plugins=(LOGIN,)), True),
        (match(plugins=(LIMIT, LOGIN)), match(plugins=(LIMIT,)), False),
        (UNPROTECTED, match(), False),
    ],
)
def test_whether_another_route_would_skip_a_rate_limit(own: Match, other: Match, is_missing: bool) -> None:
    assert own.has_rate_limit_missing_from(other) is is_missing


def test_default_upstream_requires_no_client_certificate() -> None:
    assert not UNPROTECTED.requires_cert_unlike(match())


@pytest.mark.parametrize(
    ("found", "may_protect"),
    [
        (match(plugins=(LOGIN,)), True),
        (match(respond=Respond(403), refusal=DENIED), True),
        (match(site="shop"), True),
        (match(site="shop", skips_maintenance=True), False),
        (match(site="shop", respond=Respond(200)), False),
        (match(respond=Respond(404), refusal=NO_ROUTE), False),
        (match(), False),
        (UNPROTECTED, False),
    ],
)
def test_route_may_protect_if_it_checks_access_or_can_be_closed(found: Match, may_protect: bool) -> None:
    assert found.may_protect is may_protect


def test_only_a_match_with_an_upstream_may_reach_a_backend() -> None:
    forwarded = [UNPROTECTED, match(upstream="app"), match(split=SPLIT), match(upstream="app", files=FILES)]
    local = [NOT_FOUND, match(respond=Respond(200)), match(files=FILES)]

    assert [each for each in forwarded + local if each.may_reach_backend] == forwarded


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        (match(upstream="app"), Match(MatchKind.FORWARD, upstream="app"), True),
        (match(upstream="app"), match(upstream="api"), False),
        (match(split=SPLIT, path="/a"), match(split=SPLIT, path="/b"), True),
        (match(split=SPLIT), match(split=(("app", 0.9), ("canary", 0.1))), False),
        (match(files=FILES, path="/a"), match(files=FILES, path="/b"), False),
        (match(files=FILES), match(files=FILES, path="/b", inherits_destination=True), True),
        (match(files=FILES), match(files=Files("/srv/other")), False),
        (match(fastcgi=PHP, path="/a"), match(fastcgi=PHP, path="/b"), False),
        (match(fastcgi=PHP), match(fastcgi=PHP, path="/b", inherits_destination=True), True),
        (match(fastcgi=PHP), match(fastcgi=FastCgi(root="/srv/other")), False),
    ],
)
def test_destinations_are_the_same_if_backends_and_files_are(one: Match, other: Match, is_same: bool) -> None:
    assert one.has_destination_of(other) is other.has_destination_of(one) is is_same


def test_match_without_a_route_has_no_properties_of_one() -> None:
    assert UNPROTECTED.site == ""
    assert not UNPROTECTED.is_denied
    assert not UNPROTECTED.route_has_ambiguous_chars
    assert not UNPROTECTED.route_has_encoded_punctuation
    assert match(site="shop").site == "shop"


def test_the_copies_of_a_route_for_its_paths_are_equivalent() -> None:
    assert match(path="/a").is_equivalent(match(path="/b"))


def test_a_request_without_a_route_lacks_the_certificate_check() -> None:
    assert missing_checks(Route("r", requires_client_cert=True), None) == [(CLIENT_AUTH, "")]
