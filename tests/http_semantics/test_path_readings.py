"""
No accepted path selects other protection in a backend than in Accord.

The backends here are models that share no code with `lb.http.paths`. Each is a sequence of the steps
on which servers differ, and starts from the path that Accord forwards.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Final
from urllib.parse import unquote

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from lb.errors import ClientError
from lb.http.access.ambiguity import PathReadings
from lb.http.paths import may_start_with, normalise_path, path_readings, split_at_script
from lb.http.routes.maintenance import SitesInMaintenance
from lb.http.routes.routing import Router
from lb.model import DENIED, FastCgi, Listener, PluginUse, Respond, Route

Step = Callable[[str], str]
LOGIN: Final = (PluginUse("basic_auth", "route.a", "closed", "{}"),)
STEPS_MAX: Final = 5


def decode(path: str) -> str:
    return unquote(path, encoding="latin-1")


def decode_except_slashes(path: str) -> str:
    return decode(re.sub("(?i)%(2f|5c)", r"%25\1", path))


def resolve(path: str) -> str:
    """Remove dot segments as RFC 3986 5.2.4 does."""
    resolved: list[str] = []
    segments = path.split("/")[1:]
    for segment in segments:
        if segment == "..":
            resolved = resolved[:-1]
        elif segment != ".":
            resolved.append(segment)
    return "/" + "/".join(resolved + [""] * (segments[-1:] in (["."], [".."])))


def trim(characters: str, path: str) -> str:
    return "/".join(each if each in (".", "..") else each.rstrip(characters) for each in path.split("/"))


DECODERS: Final[tuple[Step, ...]] = (decode, decode_except_slashes)
STEPS: Final[tuple[Step, ...]] = (
    *DECODERS,
    resolve,
    partial(re.sub, "/+", "/"),
    partial(re.sub, r"\\", "/"),
    partial(re.sub, ";[^/]*", ""),
    partial(re.sub, "(?s);.*", ""),
    partial(re.sub, "(?s)[?#].*", ""),
    partial(re.sub, "(?s)\0.*", ""),
    partial(re.sub, "^//[^/]+", ""),
    partial(trim, " \t"),
    partial(trim, " \t."),
    lambda path: path.replace("\xc0\xaf", "/").replace("\xc0\xae", "."),
)


def backend_paths(forwarded: str) -> set[str]:
    """Return what the backends make of a path, with any steps in any order, and up to two decodings."""
    states = latest = {(forwarded, 0)}
    for _ in range(STEPS_MAX):
        reached = {(step(path) or "/", used + (step in DECODERS)) for path, used in latest for step in STEPS}
        latest = {state for state in reached if state[1] <= 2} - states
        states = states | latest
    # Routers compare last, and some of them ignore letter case or a final slash.
    paths = {each for path, _ in states for each in (path, path.lower())}
    return paths | {path.removesuffix("/") or "/" for path in paths}


def below(prefix: str, path: str) -> bool:
    return path == prefix or path.startswith(prefix + "/")


def route(name: str, path: str | None, *, login: bool = False, in_maintenance: bool = False) -> Route:
    plugins = LOGIN if login else ()
    return Route(
        name, path=path, upstream="app", plugins=plugins, site="s", skips_maintenance=not in_maintenance
    )


def deny(path: str) -> Route:
    return Route("deny", path=path, respond=Respond(403), refusal=DENIED, site="s", skips_maintenance=True)


def router_for(*routes: Route) -> Router:
    router = Router(routes, [Listener("web", ())], ["app"])
    if any(not each.skips_maintenance for each in routes):
        router.maintenance = SitesInMaintenance([("s", ())])
    return router


OPEN: Final = route("open", None)
# Each router, and whether it is meant to protect a path that a backend serves.
RULES: Final[dict[str, tuple[Router, Callable[[str], bool]]]] = {
    "deny": (router_for(OPEN, deny("/a")), partial(below, "/a")),
    "deny by suffix": (router_for(OPEN, deny("~/b$")), lambda path: path.endswith("/b")),
    "prefix": (router_for(OPEN, route("staff", "/a/b", login=True)), partial(below, "/a/b")),
    "exact": (router_for(OPEN, route("staff", "=/a", login=True)), lambda path: path == "/a"),
    "skip": (
        router_for(route("staff", None, login=True), route("open", "/a")),
        lambda path: not below("/a", path),
    ),
    "one route on both sides": (
        router_for(OPEN, route("open", "/a/b"), route("staff", "/a", login=True)),
        lambda path: below("/a", path) and not below("/a/b", path),
    ),
    "maintenance": (
        router_for(route("closed", None, in_maintenance=True), route("open", "/a")),
        lambda path: not below("/a", path),
    ),
}


def forwarded_path(router: Router, received: str) -> str | None:
    """Return the path that the backend gets for an anonymous client, or None if it gets no request."""
    try:
        normal = normalise_path(received)
        match = PathReadings(router, "web", "", "GET", lambda _: ()).route(normal)
        if match.route is None or match.route.name != "open":
            return None
        if normal != received and PathReadings(
            router, "web", "", "GET", lambda _: ()
        ).must_forward_normal_path(received, match, []):
            return normal
    except ClientError:
        return None
    return received


def violations(received: str) -> Iterator[tuple[str, str]]:
    """Yield each rule that a path bypasses, with the protected path that a backend would serve."""
    served: dict[str, set[str]] = {}
    for name, (router, is_protected) in RULES.items():
        if (sent := forwarded_path(router, received)) is not None:
            served[sent] = served.get(sent) or backend_paths(sent)
            yield from ((name, each) for each in served[sent] if is_protected(each))
    with suppress(ClientError):  # A plugin that checks each reading of the normalised path.
        normal = normalise_path(received)
        if not any(below("/a", each.lower()) for each in path_readings(normal)):
            yield from (("plugin", each) for each in backend_paths(normal) if below("/a", each))


SEPARATORS: Final = (
    *("/", "//", "%2F", "%2f", "\\", "%5C", "%252F", "%25%32%66", "%255c", "%C0%AF"),
    *(";", "%3B", "%253B", "%3F", "%23", "%2500"),
)
NAMES: Final = (
    *("a", "b", "x", "A", "B", "%41", "%61", "%2561", "a.", "a%20", "b%09", "", "%20", "..."),
    *(".", "..", "%2e", "%2E%2e", ".%2e", "%252e", "%252e%252e", "..%20", "%C0%AE%C0%AE"),
)
PIECES: Final = st.tuples(
    st.sampled_from(["a", "b", "x", ".."]) | st.sampled_from(NAMES),
    st.just("/") | st.sampled_from(SEPARATORS),
)
PATHS: Final = st.builds(
    lambda pieces, last: "/" + "".join(name + separator for name, separator in pieces) + last,
    st.lists(PIECES, min_size=1, max_size=4),
    st.sampled_from(NAMES),
)


@settings(max_examples=600, deadline=None)
@given(PATHS)
@example("/%2F;x%2Fx/a")
@example("/a%2Fb%5Cx")
@example("/x/a/%2e%2e/../b")
def test_no_backend_reads_an_accepted_path_as_a_protected_one(path: str) -> None:
    assert list(violations(path)) == []


def test_no_separator_hides_a_segment_from_a_dot_segment() -> None:
    shapes = ("/a{}x/{}/b", "/x/{}x/{}/a", "/x{}a/{}/a/b", "/{}x/a/{}")
    for shape, separator, dots in product(shapes, SEPARATORS, ("..", "%2e%2e", ".")):
        path = shape.format(separator, dots)
        assert list(violations(path)) == [], path


@pytest.mark.parametrize(
    "path",
    [
        *("/files/a%2Fb", "/x/../p.txt", "/x/./y", "/x//y", "/%7Euser/", "/my%20files/100%25.txt"),
        *("/api/v4/projects/group%2Fname/repository/files/src%2Fmain%2Ec/raw", "/@scope%2fname/-/x.tgz"),
        *("/api/queues/%2F/jobs", "/shop;jsessionid=1A.n1", "/shop/cart;jsessionid=a%2Fb%3D", "/wiki/Why%3F"),
        *("/tags/c%23", "/resize/https%3A%2F%2Fcdn.example%2Fmy%2520cat.jpg%3Fw%3D1%26h%3D2%23top"),
    ],
)
def test_ordinary_paths_are_forwarded_unchanged(path: str) -> None:
    for name in ("deny", "prefix", "exact"):
        assert forwarded_path(RULES[name][0], path) == path
    if "/../" not in path:
        assert forwarded_path(RULES["skip"][0], "/a" + path) == "/a" + path


@pytest.mark.parametrize(
    ("rule", "path", "sent"),
    [
        ("deny", "/a/../x", "/x"),
        ("deny", "//x/a", "/x/a"),
        ("maintenance", "/x/../a", "/a"),
        ("skip", "//a", "/a"),
    ],
)
def test_a_path_through_a_protected_route_is_forwarded_in_normal_form(
    rule: str, path: str, sent: str
) -> None:
    assert forwarded_path(RULES[rule][0], path) == sent


def test_a_route_with_an_encoded_slash_is_an_exception_only_for_its_own_path() -> None:
    router = router_for(route("open", "/a%2Fb"), route("staff", "/a", login=True), deny("/a/b/c"))
    nested = router_for(route("open", "/a%2Fb"), route("staff", "/a/b/c", login=True))

    for each in (router, nested):
        assert forwarded_path(each, "/a%2Fb/x") == "/a%2Fb/x"
        assert forwarded_path(each, "/a%2Fb/c") is None


@pytest.mark.parametrize("path", ["/a%3F.css;x", "/a;x/b.css;x"])
def test_a_parameter_does_not_excuse_other_readings(path: str) -> None:
    router = router_for(route("open", r"~\.css$"), Route("closed", path="/", respond=Respond(403)))

    assert forwarded_path(router, path) is None
    assert forwarded_path(router, "/a.css;jsessionid=1") == "/a.css;jsessionid=1"


@pytest.mark.parametrize(
    ("pattern", "allowed", "refused"),
    [
        (r"~\.css(;.*)?$", "/a.css;jsessionid=1", "/a;.css"),
        (r"~\.css(;.*)?$", "/a%2Fb.css", "/a%3F.css"),
        ("~^/a/[^/;]+$", "/a/b", "/a/b%2Fc"),
        ("~^/a/[^/]+%2Fb$", "/a/x%2Fb", "/a/x%3F%2Fb"),
    ],
)
def test_a_regular_expression_is_an_exception_only_for_the_slashes_that_it_names(
    pattern: str, allowed: str, refused: str
) -> None:
    router = router_for(route("open", pattern), route("staff", None, login=True))

    assert forwarded_path(router, allowed) == allowed
    assert forwarded_path(router, refused) is None


@pytest.mark.parametrize(
    ("pattern", "path"),
    [("/%40a", "/@a/x"), ("/[id]", "/%5Bid%5D/x"), ("=/a%7Cb%7Cc", "/a|b%7cc"), ("~/café", "/caf%C3%A9")],
)
def test_a_protected_route_covers_both_spellings_of_its_path(pattern: str, path: str) -> None:
    protected = route("staff", pattern, login=True)

    assert forwarded_path(router_for(OPEN, protected), path) is None
    assert forwarded_path(router_for(OPEN, protected), "/x/%5B@") is not None
    assert forwarded_path(router_for(route("open", "=" + path), protected), path) == path


def test_the_number_of_readings_is_limited() -> None:
    path = "/a%2Fb%5Cc\\d%252Fe%C0%AFf./g%20/h;i/j"

    assert len(path_readings("/a%2Fb%5Cc")) == 4
    assert forwarded_path(RULES["exact"][0], path) is None
    assert forwarded_path(router_for(OPEN), path) == path


MANY_READINGS: Final = "/resize/a%2Fb%5Cc\\d%252Fe%C0%AFf./g%20/h%09i%3Fu%253Fv%3Bw%23top"


@pytest.mark.parametrize("path", [MANY_READINGS, "/bucket/./my%20file.txt", "/bucket/./a//b"])
def test_protection_that_no_reading_can_reach_does_not_affect_a_path(path: str) -> None:
    other_site = [
        replace(route("staff", each, login=True), hosts=("other.example",)) for each in ("~/b$", "/[id]")
    ]

    assert forwarded_path(router_for(OPEN, route("images", "~png$"), *other_site), path) == path
    for name in ("deny", "prefix", "exact"):
        assert forwarded_path(RULES[name][0], path) == path
    for name in ("skip", "maintenance"):
        assert forwarded_path(RULES[name][0], "/a" + path) == "/a" + path


@pytest.mark.parametrize("pattern", ["/resize/a", "=/resize/", "/resize/a/b", "~/b$"])
def test_the_readings_are_checked_if_a_protected_route_may_lie_below_their_prefix(pattern: str) -> None:
    for protected in (deny(pattern), route("staff", pattern, login=True)):
        assert forwarded_path(router_for(OPEN, protected), MANY_READINGS) is None


@pytest.mark.parametrize(
    ("mount", "protected", "received", "forwarded"),
    [
        (None, "/admin/", "/index.php/admin//x", "/index.php/admin/x"),
        (None, "/admin/", "/index.php/a/./b", "/index.php/a/b"),
        (None, "/admin/", "/index.php/./a//b", "/index.php/a/b"),
        (None, "/admin/", "/index.php/a//b", "/index.php/a//b"),
        (None, "/admin/", "/index.php/%61", "/index.php/%61"),
        (None, "/admin/", "/a//index.php/admin/x", "/a//index.php/admin/x"),  # The page is in normal form.
        (None, "/admin/", "/index.php/admin/%2f%2fx", "/index.php/admin/%2f%2fx"),  # No slashes to merge.
        (None, None, "/index.php/a/./b", "/index.php/a/./b"),
        ("/blog", "/admin/", "/blog/admin//x", "/blog/admin/x"),
        ("/blog", "/blog/admin/", "/blog/index.php/admin//x", "/blog/index.php/admin/x"),
    ],
)
def test_fastcgi_application_gets_the_normal_path_if_it_could_otherwise_show_a_protected_page(
    mount: str | None, protected: str | None, received: str, forwarded: str
) -> None:
    rules = [route("admin", protected, login=True)] if protected else []

    assert (
        forwarded_path(router_for(replace(OPEN, path=mount, fastcgi=FastCgi()), *rules), received)
        == forwarded
    )


@pytest.mark.parametrize("byte", range(0x21, 0x7F))
def test_backend_gets_the_characters_that_a_plugin_has_judged(byte: int) -> None:
    router = Router([], [Listener("web", (), upstream="app")], ["app"])
    readings = PathReadings(router, "web", "", "GET", lambda _: ())
    received, match = f"/a%{byte:02x}b", readings.route("/")
    is_decoded = chr(byte).isalnum() or chr(byte) in "-._"

    assert readings.must_forward_normal_path(received, match, ["forward_auth"]) == is_decoded
    assert not readings.must_forward_normal_path(received, match, ["jwt"])


def test_default_upstream_gets_harmless_repeated_slashes_as_received() -> None:
    router = Router([route("admin", "/admin/", login=True)], [Listener("web", (), upstream="app")], ["app"])
    readings = PathReadings(router, "web", "", "GET", lambda _: ())

    assert not readings.must_forward_normal_path("/a//b", readings.route("/a/b"), [])


def test_a_server_may_remove_a_final_space_but_keep_a_tab() -> None:
    assert "/a%09" in path_readings("/a%09%20")


@pytest.mark.parametrize(("start", "expected"), [("/a/", True), ("/a/b/d", True), ("/a/c/", False)])
def test_all_readings_keep_the_plain_directories(start: str, expected: bool) -> None:
    assert may_start_with("/a/b/;c/d", start) == expected


@pytest.mark.parametrize(
    ("path", "expected"), [("/a/index.php/b", ("/a/index.php", "/a/b")), ("/a/index.php", ("", ""))]
)
def test_only_the_text_after_a_script_names_a_page(path: str, expected: tuple[str, str]) -> None:
    assert split_at_script(path, "index.php") == expected
