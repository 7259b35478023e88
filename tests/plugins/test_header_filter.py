"""header_filter: its patterns, and the settings that would refuse everybody or nobody."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.builtin.header_filter.hooks import VERDICTS_MAX
from lb.builtin.header_filter.substrings import Substrings
from lb.errors import ClientError, OperatorError
from lb.http.work_budget import WorkBudget
from lb.testing import FakeContext, call, make

PLUGIN = Path(__file__).parents[2] / "plugins" / "header_filter.py"


@pytest.mark.parametrize(
    ("pattern", "value", "status"),
    [
        ("*Spider*", "Mozilla/5.0 (Spider/2)", 403),
        ("*Spider*", "Mozilla/5.0 (spider/2)", 200),
        ("*Spider*", "x" * 3000 + "Spider", 403),
        ("curl/*", "curl/8", 403),
        ("curl/*", "not curl/8", 200),
        ("*/8", "curl/8", 403),
        ("*/8", "curl/81", 200),
        ("=a", "a", 403),
        ("=a", "aa", 200),
        ("*", "anything", 403),
        ("~(?i)one|other", "an OTHER bot", 403),
        ("~^one$", "none", 200),
        ("*Käfer*", "Käfer/1".encode().decode("latin-1"), 403),
        ("~K.fer", "Käfer/1".encode().decode("latin-1"), 403),
        ("~K.+r", "\xff\xfe", 200),
        ("second*", "first\nX-Agent: second one", 403),
    ],
)
def test_patterns_mean_the_same_as_in_routes(pattern, value, status):
    plugin = make(PLUGIN, {"deny": {"X-Agent": pattern}})
    for _ in range(2):  # The second verdict is memoised.
        assert call(plugin, f"GET /\nx-agent: {value}").received.status == status
    assert call(plugin, "GET /").received.status == 200


@pytest.mark.parametrize(
    ("pattern", "statuses"),
    [
        ("", [403, 403, 200]),
        ("=", [403, 403, 200]),
        ("~^$", [403, 403, 200]),
        ("~^-?$", [403, 403, 200]),
        (["*Bot*", ""], [403, 403, 200]),
        ("*", [200, 403, 403]),
    ],
)
def test_a_missing_header_counts_as_empty(pattern, statuses):
    plugin = make(PLUGIN, {"deny": {"user-agent": pattern}})
    requests = ("GET /", "GET /\nUser-Agent:", "GET /\nUser-Agent: Firefox")
    assert [call(plugin, each).received.status for each in requests] == statuses


def test_any_header_is_enough_and_refusals_are_counted():
    context = FakeContext()
    plugin = make(PLUGIN, {"deny": {"user-agent": "*Bot*", "referer": "*spam*"}, "status": 410}, context)
    assert call(plugin, "GET /\nUser-Agent: a\nReferer: http://spam/").received.status == 410
    assert context.counts == {"denied": 1}


@pytest.mark.parametrize(
    ("deny", "message"),
    [
        ({}, "no pattern"),
        ({"user-agent": []}, "no pattern"),
        ({"user-agent": "~bot|"}, "every value"),
        ({"user-agent": "**"}, "every value"),
        ({"user-agent": "~"}, "every value"),
        ({"user-agent": "~*bot"}, "ignore letter case"),
        ({"user-agent": "*One*|*Other*"}, "matched literally"),
        ({"user-agent": "*One|Other*"}, "matched literally"),
        ({"referer": ".*spam.*"}, "matched literally"),
        ({"http_user_agent": "*bot*"}, "write user-agent"),
        ({"user-agent": "~(bot"}, "invalid regular expression"),
        ({"user-agent": "*bot\r*"}, "control character"),
        ({"user-agent": [f"~a{n}.b" for n in range(101)]}, "join them"),
        ({"user agent": "*bot*"}, "not a valid header name"),
        ({"user_agent": "*bot*"}, "underscore"),
        ({"x-forwarded-for": "10.*"}, "removes it"),
    ],
)
def test_mistakes_are_refused(deny, message):
    with pytest.raises(OperatorError, match=message):
        make(PLUGIN, {"deny": deny})


@pytest.mark.parametrize(("pattern", "warns"), [("One|Other", True), ("=One", False), ("~One|Other", False)])
def test_exact_user_agent_must_be_confirmed(pattern, warns, caplog):
    make(PLUGIN, {"deny": {"User-Agent": pattern}})
    assert ("whole value" in caplog.text) == warns


def test_memo_is_bounded():
    plugin = make(PLUGIN, {"deny": {"referer": "*spam*"}})
    for number in range(VERDICTS_MAX + 1):
        call(plugin, f"GET /\nReferer: /{number}")
    assert len(plugin._rules._rules[0]._verdicts) == 1


WORDS = st.lists(st.sampled_from(b"ab\0\xff"), max_size=12).map(bytes)


@given(st.lists(WORDS.filter(bool), max_size=6), WORDS)
def test_substrings_agree_with_a_plain_search(strings, text):
    assert Substrings(strings).occur_in(text) == any(each in text for each in strings)


def test_search_is_limited_by_the_work_budget():
    strings = Substrings(b"a" * length + b"b" for length in range(4, 200))
    with WorkBudget(), pytest.raises(ClientError):
        strings.occur_in(b"a" * 8000)
