"""A reply that is prepared once gives each request the bytes that a new one would."""

import copy
import pickle
from dataclasses import FrozenInstanceError

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.http.prepared_replies import (
    PREPARED_BODY_BYTES_MAX,
    PREPARED_REPLIES_MAX,
    PreparedReplies,
    PreparedReply,
)
from lb.http.reply import Reply, make_reply

DATES = [b"Tue, 24 Nov 2026 15:00:00 GMT", b"Tue, 24 Nov 2026 15:00:01 GMT"]
DENIED = Reply(403, "denied", "not for you")
REQUESTS = st.tuples(
    st.sampled_from([b"lb-0", b"lb-1"]),
    st.sampled_from(DATES),
    st.sampled_from([b"GET", b"HEAD", b"POST"]),
    st.booleans(),
)


@pytest.mark.parametrize("reply", [DENIED, Reply(204, "ok", body="ignored")])
@given(requests=st.lists(REQUESTS, min_size=2, max_size=6))
def test_earlier_requests_do_not_affect_a_response(reply, requests) -> None:
    prepared = PreparedReply(reply)

    for name, date, method, close in requests:
        expected = PreparedReply(reply).render(name, date, method, close=close)
        assert prepared.render(name, date, method, close=close) == expected


def test_response_is_serialised_once_for_each_date() -> None:
    replies = PreparedReplies()
    first = replies.get(DENIED).render(b"lb", DATES[0], b"GET", close=False)
    replies.get(DENIED).fields_memo = [(b"date", DATES[0])]

    assert replies.get(DENIED).render(b"lb", DATES[0], b"GET", close=False) is first
    assert DATES[1] in replies.get(DENIED).render(b"lb", DATES[1], b"GET", close=False)
    assert replies.get(DENIED).fields_memo is None


def test_error_page_follows_the_template_the_upstream_and_the_request() -> None:
    prepared = PreparedReply(DENIED)
    first = prepared.with_error_page("{status} {upstream}", b"1", "a")

    assert prepared.with_error_page("{status} {upstream}", b"2", "a") is first
    assert prepared.with_error_page("{status} {upstream}", b"3", "b").body == "403 b"
    assert prepared.with_error_page("{reason}", b"4", "b").body == "Forbidden"
    assert [prepared.with_error_page("{id}", each, "b").body for each in (b"5", b"6")] == ["5", "6"]


def test_edited_reply_has_the_latest_headers() -> None:
    prepared = PreparedReply(DENIED)
    first = prepared.with_header_lines(b"\r\nX-User: ann")

    assert first == Reply(403, "denied", "not for you", (("X-User", "ann"),))
    assert prepared.with_header_lines(b"\r\nX-User: ann") is first
    assert prepared.with_header_lines(b"\r\nX-User: bob").headers == (("X-User", "bob"),)
    assert prepared.with_header_lines(b"") == DENIED


def test_stored_replies_are_limited_in_number_and_size() -> None:
    replies, large = PreparedReplies(), Reply(200, "ok", body=bytes(PREPARED_BODY_BYTES_MAX + 1))
    first = replies.get(DENIED)

    for number in range(PREPARED_REPLIES_MAX):  # Python would give each reply the address of a freed one.
        assert replies.get(Reply(200, "ok", body=str(number))).body == b"%d" % number

    assert replies.get(DENIED) is not first
    assert replies.get(large) is not replies.get(large)


def test_made_reply_is_an_ordinary_one() -> None:
    values = 429, "rate_limited", "slow down", (("Retry-After", "1"),), b"body"
    made = make_reply(*values)

    assert made == Reply(*values) == copy.copy(made) == pickle.loads(pickle.dumps(made))
    with pytest.raises(FrozenInstanceError):
        made.status = 200
