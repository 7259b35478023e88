"""Accept-Encoding negotiation for static files, and the cost of lookups."""

from __future__ import annotations

import asyncio
from pathlib import Path
from time import process_time

import pytest

from lb.http.cache_policy import question_in
from lb.http.conditional import conditions_of, select
from lb.http.message import RequestFields
from lb.http.static_paths import codings_taken
from lb.model import Files
from lb.proxy.cache.cache import QUESTION_BYTES_MAX
from lb.proxy.static.file_cache import Folder, Missing, mark_at


@pytest.mark.parametrize(
    ("said", "taken"),
    [
        ("", False),
        ("gzip", True),
        ("GZIP", True),
        ("x-gzip", True),
        ("deflate,gzip;q=0.5", True),
        ("deflate , gzip ; q=0.001 , br", True),
        ("gzip;q=0, *", False),
        ("gzip;q=0.000", False),
        ("*", True),
        ("br, *;q=0", False),
        ("gzipped, agzip, gzip2", False),
    ],
)
def test_accepted_encodings_are_parsed(said: str, taken: bool) -> None:
    assert ("gzip" in codings_taken([said.encode()])) == taken
    assert ("gzip" in codings_taken([b"deflate", said.encode()])) == taken


def test_long_request_values_are_parsed_quickly() -> None:
    """Parsing runs on the event loop, where it delays all other requests."""
    loop = asyncio.new_event_loop()
    folder = Folder(loop, Files("/"), ())
    folder._missing = {"a": Missing("a", "/", None)}
    etags = b"\r\nIf-None-Match: " + b'"a" ' * 7000
    name = b"\r\n" + b"cooki" * (QUESTION_BYTES_MAX // 5) + b": 1"
    began = process_time()
    for more in range(10):
        codings_taken([b"a," * (14_000 + more)])
        select(b"GET", conditions_of(RequestFields(etags)), etag=b'"b"', modified=b"", size=10)
        question_in(name, name)
        folder._known_missing("b/" * 4000, 0.0)
    loop.close()
    assert (process_time() - began) / 10 < 0.03  # Quadratic parsing took 0.17 s.


def test_event_loop_avoids_lookups_in_directories_that_may_be_uncached(tmp_path: Path) -> None:
    loop = asyncio.new_event_loop()
    folder = Folder(loop, Files(str(tmp_path)), ())
    missing = folder._missing["a"] = Missing("a", str(tmp_path), mark_at(str(tmp_path)))
    began = missing.asked_at
    loop.close()

    assert folder.known("a/b", began + 50) is missing
    assert folder.known("a/b", began + 100) is missing
    assert folder.known("a/b", began + 200) is None, "that is a thread's"
