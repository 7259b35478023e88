"""A memo keeps its results until it is full, and never exceeds its limit."""

from lb.support.memo import memoise


def test_full_memo_starts_again_with_the_new_entry():
    memo = {}

    assert [memoise(memo, key, key.upper(), 2) for key in "ab"] == ["A", "B"]
    assert memo == {"a": "A", "b": "B"}

    assert memoise(memo, "c", "C", 2) == "C"
    assert memo == {"c": "C"}
