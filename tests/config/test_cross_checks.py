"""Validation across tables, and warnings about valid but probably unintended configs."""

import pytest

from config.harness import SMALLEST, ConfigDir

TWO = "[upstream.a]\n[upstream.b]\n"


@pytest.mark.parametrize(
    ("text", "messages"),
    [
        ("", ["0:0 the config defines no listener, route or upstream"]),
        ("# emptied", ["0:0 the config defines no listener, route or upstream"]),
        (
            '[listener.web]\naddress = ":80"\n' + TWO,
            ['1:11 listener "web" has no upstream or route, and several upstreams are defined'],
        ),
        ('[listener.web]\naddress = ":80"\nupstream = "a"\n' + TWO, []),
        ('[listener.web]\naddress = ":80"\n[route.x]\nupstream = "a"\n' + TWO, []),
        # Duplicate addresses.
        (
            '[listener.a]\naddress = ":80"\n[listener.b]\naddress = [":81", "0.0.0.0:80"]',
            ["4:19 0.0.0.0:80 is already used by [listener.a]"],
        ),
        ('[listener.a]\naddress = ["0.0.0.0:80", "[::]:80", "127.0.0.1:80"]', []),
        (
            '[listener.a]\naddress = ["[::1]:80", "[0::1]:80"]',
            ["2:24 [::1]:80 is already used by [listener.a]"],
        ),
        ('[listener.a]\naddress = "127.0.0.1:9900"', ["2:11 127.0.0.1:9900 is already used by [admin]"]),
        (
            '[admin]\nprobe_address = ":81"\n[listener.a]\naddress = "[::]:81"',
            ["4:11 [::]:81 is already used by [admin] probe_address"],
        ),
        # Admin API addresses.
        ('[admin]\naddress = "unix:/run/a.sock"\n' + TWO, []),
        ('[admin]\naddress = "[::1]:99"\n' + TWO, []),
        ('[admin]\nprobe_address = "0.0.0.0:99"\n' + TWO, []),
        (
            '[admin]\naddress = ":99"\n' + TWO,
            ["2:11 an admin address that other machines can reach requires TLS and tokens"],
        ),
        # Routes that differ only in name.
        (
            TWO + '[route.x]\npath = "/v1"\nupstream = "a"\n'
            '[route.y]\npath = "/v1/"\nupstream = "b"\nlistener = []',
            ['6:8 routes "x" and "y" match the same requests'],
        ),
        (
            TWO + '[route.x]\nhost = "a.de"\nupstream = "a"\n'
            '[route.y]\nhost = "A.de"\nupstream = "b"\nmethod = "GET"',
            [],
        ),
        (
            TWO + "[route.x]\nupstream = 'a'\n[route.y]\npath = '/v1/*'\nupstream = 'b'",
            ['6:8 "*" is not a wildcard in "/v1/*"'],  # No follow-on errors.
        ),
        # Inside one upstream.
        ('[upstream.a]\nbackends = ["a:1", "A:1"]', ['2:20 "a:1" is listed twice']),
        (
            '[upstream.a]\nbackends = ["a:1", { address = "b:1", name = "a:1" }]',
            ['2:46 "a:1" is not a valid name'],
        ),
        (
            '[upstream.a]\nbackends = [{ address = "a:1", name = "x" }, { address = "b:1", name = "x" }]',
            ['2:46 "x" is listed twice'],
        ),
        (
            '[upstream.a]\ndrain = { soft_timeout = "10m" }',
            ["2:9 drain.timeout must not be shorter than drain.soft_timeout"],
        ),
        (
            '[upstream.a]\nprotocol = "h2"\ntls = { server_name = "{host}" }',
            [
                '3:23 server_name = "{host}" cannot be used with protocol = "h2", because requests'
                " for different hosts share a connection"
            ],
        ),
        (
            "[upstream.a]\ndrain.timeout = '1s'",
            ["2:17 drain.timeout must not be shorter than drain.soft_timeout"],
        ),
        (
            '[route.a]\nheader = { X-A = "1", x-a = "2" }\nupstream = "a"\n' + TWO,
            ['2:29 "x-a" is listed twice'],
        ),
        # Direct responses.
        ('[route.a]\nrespond = { status = 204, body = "x" }', ["2:34 a 204 response must not have a body"]),
        ("[route.a]\nrespond = { status = 199 }", ["2:22 199 is out of range"]),
        ("[route.a]\nrespond = {}", ["2:1 a fixed response requires status"]),
        (
            '[route.a]\nrespond = { status = 200 }\nupstream = "a"\n' + TWO,
            ["2:11 a route must not have both upstream and respond"],
        ),
        ("[route.a]\nupstream = {}", ["2:12 the percentages add up to 0%"]),
        ('[route.a]\nupstream = { a = "100%" }\n' + TWO, []),
    ],
)
def test_errors_across_tables(workdir: ConfigDir, text: str, messages: list[str]) -> None:
    if messages:
        assert workdir.messages(text) == messages
    else:
        workdir.load(text)


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        (TWO, "no listener is defined, so no clients can connect"),
        (SMALLEST + TWO + "[route.x]\nupstream = 'a'", "upstream.b is not used by any listener"),
        (
            SMALLEST + "".join(f"[upstream.u{number}]\n" for number in range(2_000)),
            "the same applies to 1990 more, ending with upstream.u1999",
        ),
        ('[listener.web]\naddress = ":80"', "listener.web has no upstream, so it returns 404"),
        (
            SMALLEST + "[route.acme]\npath = '/.well-known/'\nupstream = 'app'\n"
            "[route.shop]\nhost = 'a.example'\npath = '/'\nupstream = 'app'",
            "route.acme has no host, so route.shop takes precedence for every path on a.example",
        ),
        (
            SMALLEST + "[route.up]\npath = '~^/api/v\\d+/up$'\nupstream = 'app'\n"
            "[route.api]\npath = '/api/'\nupstream = 'app'",
            'route.up: "~^/api/v\\d+/up$" never matches, because the prefix "/api" of route.api'
            ' takes precedence over regular expressions; write that prefix as ["=/api", "~^/api/"]',
        ),
        (SMALLEST + "[access_log]\noutput = 'no/a.log'", "access_log.output: directory "),
        (SMALLEST + "[upstream_defaults]\nhealth.fall = 1", "upstream.app.health has neither path nor type"),
        (
            SMALLEST.replace("[upstream", "limits.connections = 3\n[upstream") + "[instance]\nworkers = 4",
            "listener.web.limits.connections is 3, less than the 4 workers",
        ),
    ],
)
def test_warnings(workdir: ConfigDir, text: str, warning: str) -> None:
    assert any(each.startswith(warning) for each in workdir.load(text).warnings)


def test_ipv6_host_is_normalized_to_the_form_clients_send(workdir: ConfigDir) -> None:
    route = "[route.x]\nupstream = 'app'\nhost = '[2001:DB8:0:0::1]'"
    assert workdir.load(SMALLEST + route).config.route["x"].host == ["[2001:db8::1]"]


@pytest.mark.parametrize(
    ("acme", "shop"),
    [
        ("path = '/x'\nhost = 'a.example'", "host = 'a.example'"),
        ("path = '/x'\nlistener = 'web'", "host = 'a.example'\nlistener = 'inner'"),
        ("path = '/x'", "host = 'a.example'\npath = '/shop'"),
        ("path = '/'", "host = 'a.example'"),
    ],
)
def test_no_warning_when_no_route_is_shadowed(workdir: ConfigDir, acme: str, shop: str) -> None:
    inner = "[listener.inner]\naddress = ':81'\n"
    routes = f"[route.acme]\n{acme}\nupstream = 'app'\n[route.shop]\n{shop}\nupstream = 'app'"

    assert workdir.load(SMALLEST + inner + routes).warnings == ()


@pytest.mark.parametrize(
    ("pattern", "prefix"),
    [
        ("path = '~^/api/v'", "path = '/api/v1'"),
        ("path = '~^/api?/v'", "path = '/api'"),
        ("path = '~^/api/?x'", "path = '/api'"),
        ("path = '~^/api/a|^/b'", "path = '/api'"),
        ("path = '~/api/v'", "path = '/api'"),
        ("path = '~^/api/v'", "path = '/'"),
        ("path = '~^/api/v'", "path = '=/api'"),
        ("path = '~^/api/v'", "path = '/api'\nmethod = 'GET'"),
        ("path = '~^/api/v'", "path = '/api'\nheader.x = '1'"),
        ("path = '~^/api/v'", "path = '/api'\nlistener = 'inner'"),
        ("path = '~^/api/v'\nhost = 'a.example'", "path = '/api'"),
        ("path = '~^/api/v'\nhost = 'a.example'", "path = '/api'\nhost = '*.example'"),
    ],
)
def test_pattern_partly_shadowed_by_a_prefix(workdir: ConfigDir, pattern: str, prefix: str) -> None:
    test_no_warning_when_no_route_is_shadowed(workdir, pattern, prefix)


@pytest.mark.parametrize(
    ("pattern", "prefix"),
    [
        ("path = '~^/api/(a|b)'", "path = '/api'"),
        ("path = '~^/a\\.b/[|]c'", "path = '/a.b'"),
        ("path = '~^/api/v'\nmethod = 'GET'", "path = '/api'\nmethod = ['GET', 'PUT']"),
        ("path = '~^/api/v'\nhost = 'a.example'", "path = '/api'\nhost = ['b.x', 'a.example']"),
    ],
)
def test_pattern_fully_shadowed_by_a_prefix(workdir: ConfigDir, pattern: str, prefix: str) -> None:
    routes = f"[route.a]\n{pattern}\nupstream = 'app'\n[route.b]\n{prefix}\nupstream = 'app'"
    [warning] = workdir.load(SMALLEST + routes).warnings
    assert warning.startswith("route.a: ")
    assert "never matches" in warning
