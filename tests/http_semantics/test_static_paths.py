"""Accept-Encoding negotiation for static files, and the rules for their paths."""

import pytest

from lb.http.files.static_paths import accepted_precompressed_encodings, is_hidden, wants_fallback_page


@pytest.mark.parametrize(
    ("value", "taken"),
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
def test_accepted_encodings_are_parsed(value: str, taken: bool) -> None:
    assert ("gzip" in accepted_precompressed_encodings([value.encode()])) == taken
    assert ("gzip" in accepted_precompressed_encodings([b"deflate", value.encode()])) == taken


@pytest.mark.parametrize(
    ("name", "accept", "destination", "page"),
    [
        ("products/7", "", "", True),
        ("products/7", "*/*", "", True),
        ("products/7", "text/*", "", True),
        ("products/7", "application/json, */*;q=0.1", "", True),
        ("users/jane.doe", "*/*", "", True),
        ("v1.2/", "*/*", "", True),
        ("old.html", "*/*", "", True),
        ("view/a.js", "text/html", "document", True),
        ("products/7", "text/html", "empty", True),
        ("products/7", "application/json", "", False),
        ("products/7", "text/html;q=0, */*", "", False),
        ("products/7", "*/*;q=0", "", False),
        ("products/7", "*/*", "empty", False),
        ("products/7", "*/*", "script", False),
        ("avatar/7", "image/avif,*/*;q=0.8", "", False),
        ("assets/old.JS", "*/*", "", False),
        ("robots.txt", "", "", False),
        ("a.usdz", "*/*", "", False),
        (".env", "*/*", "", False),
        (".well-known/change-password", "*/*", "", False),
    ],
)
def test_fallback_is_for_pages_only(name: str, accept: str, destination: str, page: bool) -> None:
    values = [[each.encode()] if each else [] for each in (accept, destination)]
    assert wants_fallback_page(name, values[0], values[1], {"usdz": "model/vnd.usdz+zip"}) == page


@pytest.mark.parametrize(
    ("pattern", "allowed", "hidden"),
    [
        (".pnpm-*", [".pnpm-a.js", "a/b/.pnpm-a.js", ".pnpm-a/b.js"], [".pnpm", ".a/.pnpm-a", ".pnpm-a/.b"]),
        ("/assets/.*", ["assets/.a.js", "assets/.a/b"], [".a.js", "b/assets/.a.js", "assets/b/.a.js"]),
        (
            ".vite/manifest.json",
            [".vite/manifest.json"],
            [".vite/other.json", ".vite", "a/.vite/manifest.json"],
        ),
        ("*/.a", ["b/.a"], [".b/.a", ".a"]),
        (".*", [".a", "a/.well-known/b"], [".env", ".ENV.local", "a/.git/config", ".htpasswd", ".ssh/id"]),
        (".env", [".env"], [".env.local"]),
    ],
)
def test_dotfiles_are_allowed_by_pattern(pattern: str, allowed: list[str], hidden: list[str]) -> None:
    assert [name for name in allowed + hidden if is_hidden(name, [pattern])] == hidden
