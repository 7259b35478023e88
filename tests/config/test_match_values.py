"""Validation of a route's `header`, `cookie`, `query` and `method`, and the warnings that use them."""

import pytest

from config.harness import SMALLEST, ConfigDir
from lb.config.display.diff import diff

IP = 'plugins = [{ use = "ip_filter", allow = "10.0.0.0/8" }]'


def route(name: str, *lines: str, upstream: str = "app") -> str:
    return "\n".join([f"[route.{name}]", f"upstream = '{upstream}'", *lines, ""])


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        *((f"method = ['{word}']", "omit method to match all") for word in ("*", "ALL", "ANY", "any")),
        ("method = 'GET|POST'", 'write ["GET", "POST"]'),
        ("method = 'P*'", "not a supported HTTP method"),
        ("header.a = '~(x'", "invalid regular expression: missing )"),
        ("header.a = '~^(?!x)'", "no lookahead"),
        (r"header.a = '~(x)\1'", "backreferences"),
        (r"header.a = '~\Ax'", "use ^ and $"),
        (f"header.a = '~{'x{60}' * 200}'", "too large"),
        ("header.a = '~a.{1,500}b'", "repetition count is above 64"),
        ("header.a = '~*bot'", '"~(?i)"'),
        ("header.a = '~ bot'", "followed directly"),
        ("header.a = '^bot'", "looks like a regular expression"),
        ("header.a = 'bot.*'", "looks like a regular expression"),
        ("header.a = '!bot'", "cannot be negated"),
        ("header.a = 'a*b'", "wildcard only"),
        ("header.accept = '*/*'", 'put "=" in front'),
        ("header.a = 'x '", "remove the space"),
        ("header.a = ['x', 'y']", "~^(a|b)$"),
        ("header.a = true", '"*" for any value'),
        ("header.'x-*' = 'a'", "a name cannot be a pattern"),
        ("cookie.'session_*' = '*'", "a name cannot be a pattern"),
        ("cookie.'a b' = '1'", "not a valid cookie name"),
        ("cookie.a = '1; b=2'", "semicolon"),
        ("query.'?a' = '1'", "not a valid query parameter name"),
    ],
)
def test_condition_that_would_never_match_is_rejected(
    workdir: ConfigDir, condition: str, expected: str
) -> None:
    [problem] = workdir.errors(SMALLEST + route("a", condition))

    assert expected in f"{problem.message} {problem.hint}"


@pytest.mark.parametrize("key", ["header", "cookie", "query"])
def test_secret_in_a_pattern_is_not_disclosed(workdir: ConfigDir, key: str) -> None:
    secret = "0123456789abcdef"
    loaded = workdir.load(SMALLEST + route("a", f"{key}.token = '~^({secret})$'"))
    [problem] = workdir.errors(SMALLEST + route("a", f"{key}.token = '~^({secret}$'"))

    assert secret not in loaded.config.model_dump_json() + repr(problem)


@pytest.mark.parametrize(
    ("wider", "narrower", "shadowed"),
    [
        ("cookie.a = '1'", "cookie.a = '=1'", True),
        ("cookie.a = '*'", "cookie.a = '~^x+'", True),
        ("query.a = 'x*'", "query.a = 'xy*'", True),
        ("header.a = '~^x+$'", "header.a = 'xx'", True),
        ("query.a = 'x*'", "query.a = '*x'", False),
        ("query.a = 'x'", "query.a = 'x*'", False),
        ("query.a = '1'", "cookie.a = '1'", False),
        ("cookie.a = '*'", "", False),
    ],
)
def test_shadowing_warning_compares_patterns(
    workdir: ConfigDir, wider: str, narrower: str, shadowed: bool
) -> None:
    routes = route("a", "path = '/api'", wider) + route("b", "path = '~^/api/v.'", narrower)

    assert len(workdir.load(SMALLEST + routes).warnings) == shadowed


@pytest.mark.parametrize("key", ["cookie", "query"])
def test_conditional_route_does_not_shadow_a_whole_host(workdir: ConfigDir, key: str) -> None:
    routes = route("a", "host = 'a.example'", f"{key}.beta = '1'") + route("b", "path = '/x'")

    assert not workdir.load(SMALLEST + routes).warnings


@pytest.mark.parametrize("condition", ["cookie.a = '~^(x|y)$'", "query.a = 'x*'", "header.a = '*'"])
def test_auth_bypass_is_found_among_routes_with_patterns(workdir: ConfigDir, condition: str) -> None:
    routes = route("admin", "path = '/admin'", condition, IP, upstream="next")
    routes += route("beta", condition, upstream="next") + "[upstream.next]\nbackends = ['127.0.0.1:9']"

    [warning] = workdir.load(SMALLEST + routes).warnings

    assert "route.beta forwards that path" in warning


def test_per_request_split_with_sticky_sessions_causes_a_warning(workdir: ConfigDir) -> None:
    sticky = f"plugins = [{{ use = 'sticky', secret = '{'s' * 32}' }}]"

    [warning] = workdir.load(SMALLEST + route("a", "split_by = 'request'", sticky)).warnings

    assert "moves a session between the upstreams" in warning


def test_stream_limit_requires_http2(workdir: ConfigDir) -> None:
    listener = "[listener.old]\naddress = ':81'\nhttp2 = false\nlimits.concurrent_streams = 5"

    assert "has no effect" in workdir.errors(SMALLEST + listener)[0].message


@pytest.mark.parametrize("name", ["X-Forwarded-For", "x-real-ip", "ssl-client-verify", "ssl_client_serial"])
def test_condition_that_clients_can_forge_causes_a_warning(workdir: ConfigDir, name: str) -> None:
    routes = route("a", f"header.{name} = '1'") + route("b", "header.x-forwarded-proto = 'https'")

    [warning] = workdir.load(SMALLEST + routes).warnings

    assert f"route.a matches the header {name.lower()} as it was received" in warning


def test_a_dump_hides_short_values_by_their_name(workdir: ConfigDir) -> None:
    conditions = 'header.X-Api-Key = "k3y", query.token = "k3y", cookie = { session = "k3y", group = "beta" }'
    text = f'route.a = {{ {conditions}, respond.status = 204 }}\nlistener.web.address = ":80"\n'
    config = workdir.load(text).config
    dump = config.model_dump(mode="json")["route"]["a"]

    assert [dump["header"], dump["query"]] == [{"x-api-key": "***"}, {"token": "***"}]
    assert dump["cookie"] == {"session": "***", "group": "beta"}
    assert diff(config, workdir.load(text.replace("k3y", "new")).config).changed
