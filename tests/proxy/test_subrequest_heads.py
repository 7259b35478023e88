"""Subrequests share the parsed part of their heads, but nothing that belongs to one client."""

import pytest

from lb.http.client_info import direct_client
from lb.plugin.subrequests import Subrequest
from lb.proxy.serving.subrequest import _head_of
from lb.testing import request_head


def head_of(headers, host="a.example", method="GET"):
    request = Subrequest(
        upstream="auth",
        listener="web",
        method=method,
        target="/verify",
        host=host,
        headers=headers,
        via="1.1 check",
        client=direct_client("192.0.2.1"),
        request_id="1",
        original=request_head("GET /"),
        body_max=0,
    )
    return _head_of(request)


@pytest.mark.parametrize("name", ["Authorization", "authorization"])
def test_a_login_for_a_whole_connection_applies_only_to_its_own_request(name: str) -> None:
    first = head_of([(name, "Negotiate YWJj"), ("cookie", "a=1")]).fields
    second = head_of([("cookie", "a=2")]).fields

    assert first.forwarded == f"\r\n{name}: Negotiate YWJj\r\ncookie: a=1".encode()
    assert first.auth_scheme == b"Nego"
    assert (second.forwarded, second.auth_scheme) == (b"\r\ncookie: a=2", b"")


def test_each_request_has_its_own_method_and_host() -> None:
    heads = [head_of([]), head_of([], "b.example"), head_of([], method="POST")]

    assert [(each.method, each.fields.host, each.fields.length) for each in heads] == [
        (b"GET", b"a.example", -1),
        (b"GET", b"b.example", -1),
        (b"POST", b"a.example", 0),
    ]
