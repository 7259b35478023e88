"""Which answers of two proxies count as a difference."""

import re
import tracemalloc
from itertools import count, cycle

import pytest

from lb.compare.answers import Failure, ProxyAnswer, Trial, normalise
from lb.compare.headers import compared_headers
from lb.compare.report import coverage_problem
from lb.compare.requests import Request
from lb.compare.verdicts import Judge, Kind, Purpose

REQUEST = Request("GET", "shop.example", "/a/b")
TRIAL = Trial("https", {443, 8443}, {"shop.example"})


def compare(request, ask_both):
    return Judge(lambda _: ask_both(), TRIAL).compare(request)


def answer(spec: int | str) -> ProxyAnswer:
    if isinstance(spec, int | Failure):
        return ProxyAnswer(spec)
    return ProxyAnswer(302, spec) if spec.startswith("/") else ProxyAnswer(200, body=spec.encode())


@pytest.mark.parametrize(
    ("old", "new", "kind"),
    [
        (["page"], ["page"], None),
        (["cart n1", "cart n2", "cart n3"], ["cart n4", "cart n5", "cart n6"], None),
        (["t0 n1", "t1 n2", "t1 n3"], ["t1 n4", "t1 n5", "t1 n6"], None),
        (["one", "two"], ["two", "one"], None),
        ([500, "page"], ["page"], None),
        (["/in?s=1", "/in?s=2", "/in?s=3"], ["/in?s=4", "/in?s=5", "/in?s=6"], None),
        ([Failure.CLOSED], [Failure.CLOSED], None),
        (["cart n1", "cart n2", "cart n3"], ["blog n4", "blog n5", "blog n6"], Kind.CONTENT),
        (["да n1", "да n2", "да n3"], ["нет n4", "нет n5", "нет n6"], Kind.CONTENT),
        (["web 1", "web 2"], ["web 3", "web 4"], Kind.CONTENT),
        (["a, b"], ["b; a"], Kind.CONTENT),
        (["/x"], ["/x/"], Kind.REDIRECT),
        ([403], ["secret"], Kind.OPENED),
        ([Failure.CLOSED], [502, "secret"], Kind.OPENED),
        (["/login"], ["secret"], Kind.UNREDIRECTED),
        (["page"], [502, "page"], Kind.BROKEN),
        ([301], [308], Kind.STATUS),
        ([403], [404], Kind.UNPROTECTED),
        ([401], [404], Kind.UNPROTECTED),
        ([Failure.CLOSED], [404], Kind.UNPROTECTED),
        ([404], [403], Kind.REFUSAL),
        ([400], [404], Kind.REFUSAL),
        ([404], [503], Kind.STATUS),
        ([502], [502], Kind.UNTESTED),
        ([Failure.TLS], [Failure.TLS], None),
        ([Failure.TIMEOUT], [Failure.TIMEOUT], Kind.UNTESTED),
    ],
)
def test_verdicts(old: list[int | str], new: list[int | str], kind: Kind | None) -> None:
    pairs = zip(cycle(map(answer, old)), cycle(map(answer, new)))

    found = compare(REQUEST, lambda: next(pairs))

    assert (found and found.kind) == kind


MISSING, NO_SITE = ProxyAnswer(404, body=b"missing"), ProxyAnswer(404, is_denied=True)
FORBIDDEN, PAGE = ProxyAnswer(403), answer("page")


@pytest.mark.parametrize(
    ("path", "has_rule", "own", "others", "kind"),
    [
        ("/d/", False, (FORBIDDEN, MISSING), (MISSING, MISSING), Kind.REFUSAL),
        ("/d/", False, (FORBIDDEN, PAGE), (PAGE, PAGE), Kind.REFUSAL),
        ("/d/", False, (FORBIDDEN, answer("index")), (PAGE, PAGE), Kind.OPENED),
        ("/d/", False, (FORBIDDEN, MISSING), (FORBIDDEN, MISSING), Kind.UNPROTECTED),
        ("/d/", True, (FORBIDDEN, MISSING), (MISSING, MISSING), Kind.UNPROTECTED),
        ("/d/", True, (FORBIDDEN, PAGE), (PAGE, PAGE), Kind.OPENED),
        ("/a", True, (answer(410), MISSING), (MISSING, MISSING), Kind.UNPROTECTED),
        ("/a", True, (answer(Failure.CLOSED), NO_SITE), (MISSING, MISSING), Kind.REFUSAL),
        ("/a.sql", True, (answer(404), MISSING), (MISSING, MISSING), Kind.UNPROTECTED),
        ("/a.sql", True, (answer(404), answer(404)), (MISSING, MISSING), None),
        ("/a.sql", True, (MISSING, MISSING), (MISSING, MISSING), None),
    ],
)
def test_lost_rule_is_told_from_a_missing_page(path, has_rule, own, others, kind):
    judge = Judge(lambda request: own if request.path == path else others, TRIAL)

    found = judge.compare(REQUEST._replace(target=path), Purpose.REFUSED if has_rule else Purpose.UNKNOWN)

    assert (found and found.kind) == kind


@pytest.mark.parametrize(
    ("old", "new", "kind"),
    [
        (PAGE, NO_SITE, Kind.STRAY),
        (PAGE, answer(Failure.TLS), Kind.STRAY),
        (ProxyAnswer(301, "https://other.example/"), NO_SITE, Kind.STRAY),
        (ProxyAnswer(301, "https://shop.example/"), NO_SITE, Kind.STATUS),
        (PAGE, MISSING, Kind.BROKEN),
        (FORBIDDEN, PAGE, Kind.OPENED),
    ],
)
def test_name_without_a_server_on_the_port_may_lose_the_first_one(old, new, kind):
    assert Judge(lambda _: (old, new), TRIAL).compare(REQUEST, Purpose.STRAY).kind == kind


@pytest.mark.parametrize(
    ("method", "old", "for_browsers", "kind"),
    [
        ("GET", PAGE, PAGE, Kind.FALLBACK),
        ("GET", PAGE, MISSING, Kind.BROKEN),
        ("GET", answer("a file that exists"), PAGE, Kind.BROKEN),
        ("HEAD", answer(200), answer(200), Kind.BROKEN),
    ],
)
def test_only_a_missing_file_may_lose_the_fallback_page(method, old, for_browsers, kind):
    judge = Judge(lambda request: (old, for_browsers if request.headers else MISSING), TRIAL)

    assert judge.compare(Request(method, "shop.example", "/a.png")).kind == kind


HTML = "Content-Type: text/html"


@pytest.mark.parametrize(
    ("status", "old", "new", "differs"),
    [
        (200, "Strict-Transport-Security: max-age=9", "", True),
        (301, "Strict-Transport-Security: max-age=9", "", True),
        (200, "", "X-Frame-Options: DENY", False),
        (200, "X-Frame-Options: DENY", "x-frame-options: deny|X-Frame-Options: DENY", False),
        (200, "X-Frame-Options: DENY", "X-Frame-Options: SAMEORIGIN", True),
        (200, "Content-Security-Policy: 'nonce-N'", "Content-Security-Policy: 'nonce-N'", False),
        (200, "Content-Security-Policy: 'self' 'nonce-N'", "Content-Security-Policy: 'nonce-N'", True),
        (200, "Content-Security-Policy: 'nonce-N'", "", True),
        (200, "", "Access-Control-Allow-Origin: *", True),
        (200, "Content-Disposition: attachment", "", True),
        (200, HTML, f"{HTML}; charset=utf-8", False),
        (200, "Content-Type: application/javascript", "Content-Type: text/javascript", False),
        (200, "Content-Type: application/octet-stream", "Content-Type: text/plain", False),
        (200, "Content-Type: application/octet-stream", "Content-Type: image/svg+xml", True),
        (200, "Content-Type: application/json", "Content-Type: text/plain", True),
        (301, HTML, "", False),
        (200, "Cache-Control: max-age=9|Cache-Control: public", "Cache-Control: public, max-age=9", False),
        (200, "Cache-Control: public, max-age=9", "Cache-Control: max-age=9, private", False),
        (200, "Cache-Control: max-age=9", "", True),
        (200, "", "Cache-Control: max-age=9", True),
        (
            200,
            f"{HTML}|Cache-Control: no-store",
            f"{HTML}|Cache-Control: no-cache|Accept-Ranges: bytes",
            False,
        ),
        (200, f"{HTML}|Cache-Control: no-store", f"{HTML}|Cache-Control: no-cache", True),
        (404, "", "Cache-Control: max-age=9", True),
        (404, f"{HTML}|Cache-Control: max-age=9", "Cache-Control: no-store", False),
        (200, "Set-Cookie: s=N; Secure; Path=/", "Set-Cookie: s=N; secure; HttpOnly", False),
        (200, "Set-Cookie: s=N; Secure; HttpOnly", "Set-Cookie: s=N; HttpOnly", True),
        (200, "Vary: Accept-Encoding", "", False),
        (200, "Vary: Origin", "Vary: Accept-Encoding", True),
        (200, "Server: nginx|ETag: 1", "ETag: 2", False),
    ],
)
def test_headers_that_protect_or_cache(status, old, new, differs):
    nonces = count()

    def respond(lines):
        lines = re.sub(r"\bN\b", str(next(nonces)), lines)
        headers = compared_headers(each.split(": ") for each in lines.split("|") if each)
        return ProxyAnswer(status, body=b"page", headers=headers)

    found = compare(REQUEST, lambda: (respond(old), respond(new)))

    assert (found and found.kind) == (Kind.HEADER if differs else None)


@pytest.mark.parametrize(
    ("served", "pages", "samples_served", "is_too_little"),
    [
        (0, 0, 0, True),
        (0, 0, 1, False),
        (0, 3, 9, True),
        (1, 10, 0, True),
        (1, 3, 0, False),
        (20, 500, 0, False),
    ],
)
def test_old_proxy_must_serve_more_than_almost_nothing(served, pages, samples_served, is_too_little):
    problem = coverage_problem(set(range(-samples_served, served)), set(range(pages)), has_reached_new=True)

    assert bool(problem) == is_too_little


@pytest.mark.parametrize(("new_title", "kind"), [("cart", None), ("blog", Kind.CONTENT)])
def test_large_changing_page_needs_little_more_memory_than_its_bodies(
    monkeypatch: pytest.MonkeyPatch, new_title: str, kind: Kind | None
) -> None:
    monkeypatch.setattr("lb.compare.verdicts.PART_BYTES", 512)
    page = " ".join(map(str, range(5_000)))
    pairs = iter([(answer(f"cart {page} a{n}"), answer(f"{new_title} {page} b{n}")) for n in range(3)])
    tracemalloc.start()
    try:
        found = compare(REQUEST, lambda: next(pairs))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert (found and found.kind) == kind
    assert peak < 3 * 6 * len(page)


@pytest.mark.parametrize(
    ("location", "expected"),
    [
        ("c?d", "http://shop.example/a/c?d"),
        ("http://Shop.example:8080", "http://shop.example/"),
        ("https://shop.example:8443/", "https://shop.example/"),
        ("http://shop.example:3000/", "http://shop.example:3000/"),
        ("https://login.example:8443/", "https://login.example:8443/"),
        ("http://[broken", "http://[broken"),
    ],
)
def test_redirects_lose_only_the_ports_of_the_trial(location: str, expected: str) -> None:
    trial = Trial("http", {80, 8080}, {"shop.example"})

    assert normalise(ProxyAnswer(301, location), REQUEST, trial).location == expected
