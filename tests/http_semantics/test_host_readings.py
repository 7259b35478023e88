"""Each kind of unusual host is recognised, and an ordinary host has no other readings."""

import pytest

from lb.http.routes.host_patterns import is_in_domain, patterns_that_cover, wildcard_for
from lb.http.routes.host_readings import HOST_LENGTH_MAX, ITEMS_PER_END_MAX, other_host_readings


@pytest.mark.parametrize("host", ["a.example,b", "a.example;b", "%61.example", ".a.example", "a.example.."])
def test_unusual_host_is_also_read_as_its_plain_name(host: str) -> None:
    assert "a.example" in other_host_readings(host)


def test_ipv6_address_is_also_read_in_canonical_form() -> None:
    assert other_host_readings("[0::1]") == ["[::1]"]


@pytest.mark.parametrize("host", ["a.example", "a.example.", "192.0.2.1", "[::1]", "[v1.a]", ""])
def test_ordinary_host_has_no_other_readings(host: str) -> None:
    assert other_host_readings(host) == []


@pytest.mark.parametrize(
    ("host", "readings"),
    [
        ("a.example%3a80", ["a.example"]),
        (".a.example", ["a.example", "x.a.example"]),
        ("a.example,b.example", ["a.example", "b.example"]),
    ],
)
def test_readings_of_an_unusual_host(host: str, readings: list[str]) -> None:
    assert other_host_readings(host) == readings


def test_long_list_of_hosts_is_read_from_both_ends() -> None:
    names = [f"h{number}" for number in range(3 * ITEMS_PER_END_MAX)]

    assert other_host_readings(",".join(names)) == names[:ITEMS_PER_END_MAX] + names[-ITEMS_PER_END_MAX:]


def test_overlong_host_is_also_read_as_a_name_that_a_wildcard_matches() -> None:
    longest = "a.example".rjust(HOST_LENGTH_MAX, "a")

    assert other_host_readings(longest) == other_host_readings(longest[1:] + ".") == []
    assert other_host_readings("b" + longest) == [longest]
    assert other_host_readings("b." + longest[1:]) == [longest[1:], "x" + longest[1:]]


@pytest.mark.parametrize(
    ("host", "wildcards"),
    [
        ("a.b.example", ["*.b.example", "*.example"]),
        (".b.example", ["*.b.example", "*.example"]),
        ("a..example", ["*..example", "*.example"]),
        ("localhost", []),
    ],
)
def test_host_is_covered_by_itself_and_each_wildcard_above_it(host: str, wildcards: list[str]) -> None:
    assert list(patterns_that_cover(host)) == [host, *wildcards]


def test_wildcard_in_a_certificate_replaces_one_label() -> None:
    assert wildcard_for("a.b.example") == "*.b.example"


def test_domain_contains_itself_and_the_names_below_it() -> None:
    inside = ["shop.example", "a.shop.example", "a.b.shop.example", "*.shop.example"]
    outside = ["myshop.example", "example", "*.example", "shop.example.net"]

    assert [host for host in inside + outside if is_in_domain(host, "shop.example")] == inside
