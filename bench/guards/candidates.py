"""Generates and mutates requests that have many readings, within the listener's default limits."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final

Runs = tuple[tuple[str, int], ...]  # Pieces of text, each with the number of its repetitions.

TARGET_BYTES_MAX: Final = 8100
HEAD_BYTES_MAX: Final = 32_000
HEADERS_MAX: Final = 98
_COUNTS: Final = (1, 1, 1, 1, 2, 8, 30, 90, 300, 1000, 2500, 7000)
# The pieces of each part of a request. `#` stands for the number of the repetition.
_PIECES: Final = {
    "path": (
        "/a", "a", "A", "/", ".", "/a.", "/.", "/a/..", "/a.b", ".1", "/files", "/index.php", "/api.php",
        "/index.html", ".css", ";", "/a;", "\\", "[", "@", "%2F", "%2f", "%5C", "%3B", "%3F", "%23", "%25",
        "%252F", "%2541", "%09", "%20", "%20/", "%40", "%41", "%C3%A9", "%C4%B1", "%C0%AF", "%FF",
    ),
    "method": ("A", "a"),
    "query": ("&", "a&", ";", "%", "%41", "debug=x#&", "debug&", "Debug=x#&", "debug[#]=x&"),
    "host": (",a#", ",.a#", ".", "%2C"),
    "cookie": (";", "a;", " a=b", "%", "%41", "group=#;", "Group=#;", "group[", "group=%41;"),
    "headers": ("User.Agent: v#\r\n", "User-Agent: v#\r\n", "Connection: user-agent\r\n", "X_Canary: v#\r\n"),
}  # fmt: skip


@dataclass(frozen=True)
class Candidate:
    """A request to `site`, whose path begins with `prefix`. `parts` has the keys of `_PIECES`."""

    site: str
    prefix: str = "/"
    parts: Mapping[str, Runs] = field(default_factory=dict)

    def encode(self) -> bytes:
        """Return the request in HTTP/1.1."""
        path, method, query, host, cookie, headers = (_expand(self.parts.get(name, ())) for name in _PIECES)
        start = self.prefix.rstrip("/") if path[:1] == "/" else self.prefix
        return (
            f"GET{method} {start}{path}?{query} HTTP/1.1\r\nHost: {self.site}.test{host}\r\n"
            f"Cookie: {cookie}\r\n{headers}\r\n"
        ).encode()

    def mutated(self, rng: Random, prefixes: Sequence[str]) -> Candidate:
        """Return a similar request. `prefixes` are the paths that the site's config names."""
        while True:
            name = rng.choices(list(_PIECES), (12, 1, 2, 1, 3, 2))[0]
            runs = list(self.parts.get(name, ()))
            position = rng.randint(0, len(runs))
            if position < len(runs) and rng.random() < 0.5:
                piece, count = runs[position]
                runs[position] = piece, round(count * rng.choice((0, 0.5, 0.8, 1.25, 2, 10)))
            else:
                runs.insert(position, (rng.choice(_PIECES[name]), rng.choice(_COUNTS)))
            prefix = rng.choice(prefixes) if rng.random() < 0.1 else self.prefix
            parts = {**self.parts, name: tuple(each for each in runs if each[1])}
            changed = replace(self, prefix=prefix, parts=parts)
            if _is_within_limits(changed.encode()):
                return changed


def first_candidates(site: str) -> list[Candidate]:
    """Return the requests from which the search starts. Without a budget, their readings multiply."""
    scripts = ("/index.php", 8)
    starts: list[dict[str, Runs]] = [
        {"path": (("/files", 1300), ("/%C3%A9", 1), scripts, ("/x%2Fy\\z", 1))},
        {
            "path": (("/%C3%A9", 100), scripts, ("/a%2Fb\\c%5Cd%09e/f.", 1)),
            "headers": (("User.Agent: v#\r\n", 31),),
        },
        {"path": (scripts,), "cookie": (("Group=#;", 300),)},
    ]
    return [Candidate(site, parts=each) for each in starts]


def _expand(runs: Runs) -> str:
    return "".join(
        "".join(piece.replace("#", str(each)) for each in range(count)) if "#" in piece else piece * count
        for piece, count in runs
    )


def _is_within_limits(head: bytes) -> bool:
    is_short = len(head) <= HEAD_BYTES_MAX and head.index(b"\r") <= TARGET_BYTES_MAX
    return is_short and head.count(b"\n") <= HEADERS_MAX
