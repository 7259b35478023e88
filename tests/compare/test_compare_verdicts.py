"""Which answers of two proxies count as a difference."""

import tracemalloc
from itertools import cycle

import pytest

from lb.compare.answers import Failure, ProxyAnswer, Trial, normalise
from lb.compare.requests import Request
from lb.compare.verdicts import Kind, compare

REQUEST = Request("GET", "shop.example", "/a/b")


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
        ([403], [404], Kind.REFUSAL),
        ([502], [502], Kind.UNTESTED),
        ([Failure.TLS], [Failure.TLS], Kind.UNTESTED),
    ],
)
def test_verdicts(old: list[int | str], new: list[int | str], kind: Kind | None) -> None:
    pairs = zip(cycle(map(answer, old)), cycle(map(answer, new)))

    found = compare(REQUEST, lambda: next(pairs))

    assert (found and found.kind) == kind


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
