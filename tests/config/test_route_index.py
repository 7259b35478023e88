"""The index of routes finds what a comparison of all pairs would find."""

import random

import pytest

from lb.config.checks.route_index import RouteIndex
from lb.config.checks.route_models import paths_of
from lb.config.checks.route_overlap import is_below, may_share_requests, paths_overlap
from lb.config.sections.routes import Route

PATHS = [
    *("/", "/a", "/a/", "/a/b/", "/ab/", "/b/", "=/", "=/a", "=/a/", "=/a/b.php"),
    *("~^/a/", "~^/a/b/.*$", "~^/(a|b)/", "~[.]php$", "~^/a", "~^/b/.*[.]php$"),
]
CONDITIONS = {
    "method": ["GET", "POST"],
    "header": [{"x-a": "1"}, {"x-a": "2"}, {"x-a": "*"}, {"x-b": "1", "x-a": "1"}],
    "client": ["10.0.0.0/8", "10.1.0.0/16", ["10.2.0.0/16", "::/0"], "unix"],
}


@pytest.mark.parametrize("seed", range(5))
def test_searches_agree_with_all_pairs(seed):
    rng = random.Random(seed)
    tables = [
        {key: rng.choice(values) for key, values in CONDITIONS.items() if rng.random() < 0.4}
        | ({"path": rng.sample(PATHS, 2)} if rng.random() < 0.9 else {})
        for _ in range(25)
    ]
    paths = list(paths_of({f"r{n}": Route(upstream="a", **each) for n, each in enumerate(tables)}))
    index = RouteIndex(paths)

    for subject in paths:
        competing = [each for each in paths if may_share_requests(each.conditions, subject.conditions)]
        competing.sort(key=lambda each: each.rank)
        around = [each for each in competing if is_below(subject.path or "/", each.path or "/")]
        near = [each for each in competing if paths_overlap(subject.path, each.path)]

        assert [each for each in index.around(subject) if each in competing] == around
        assert [each for each in index.near(subject) if each in competing] == near
