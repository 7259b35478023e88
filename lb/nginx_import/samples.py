"""Derives sample URLs from an nginx config, so that a comparison reaches each of its rules."""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from lb.nginx_import.semantics.expressions import syntax_tree
from lb.nginx_import.semantics.locations import split_location
from lb.nginx_import.semantics.servers import host_names, listens_of
from lb.nginx_import.syntax.tree import Directive, NginxConfig

EXAMPLES_PER_PATTERN_MAX: Final = 4
EXAMPLE_LENGTH_MAX: Final = 200


class SampleUrl(NamedTuple):
    """A request for one rule. `path` is percent-encoded, and `source` is the rule's file and line."""

    scheme: str
    host: str  # "localhost" if the server has no name.
    path: str
    port: int
    source: str


def sample_urls(config: NginxConfig) -> list[SampleUrl]:
    """Return URLs for each server, location and rewrite, including those that refuse requests."""
    urls: dict[tuple[str, str, str, int], SampleUrl] = {}
    for server in config.http.find("server"):
        hosts = [name.replace("*", "sample") for name in host_names(server)] or ["localhost"]
        paths = [("/", server), *_sample_paths(server, "/")]
        for listen in listens_of(server):
            if listen.is_udp or not listen.port:
                continue
            scheme = "https" if "ssl" in listen.flags else "http"
            for host in hosts:
                for path, rule in paths if host == hosts[0] else paths[:1]:
                    url = SampleUrl(scheme, host, quote(path, safe="/@:,;=+"), listen.port, rule.place)
                    urls.setdefault(url[:4], url)
    return list(urls.values())


def _sample_paths(block: Directive, base: str) -> Iterator[tuple[str, Directive]]:
    for rule in block.find("location", "rewrite"):
        modifier, text = split_location(rule) if rule.name == "location" else ("~", rule.args[0])
        if modifier.startswith("~"):
            paths = [_as_path(each, text, base) for each in examples_of(text)]
        else:
            paths = [text] if modifier == "=" else [text, text.rstrip("/") + "/sample"]
        yield from ((path, rule) for path in paths if path.startswith("/"))
        yield from _sample_paths(rule, text if modifier in ("", "^~") else base)


def _as_path(example: str, pattern: str, base: str) -> str:
    if example.endswith("/."):  # Proxies would drop this segment, and so miss the rule for dotfiles.
        example += "sample"
    if example.startswith(base) or (pattern.startswith("^") and example.startswith("/")):
        return example
    return base.rstrip("/") + ("" if example.startswith("/") else "/sample") + example


def examples_of(pattern: str) -> list[str]:
    """Return a few texts that a regular expression probably matches."""
    tree = syntax_tree(pattern)
    examples = [_example(tree, turn) for turn in range(2 * EXAMPLES_PER_PATTERN_MAX)] if tree else []
    return list(dict.fromkeys(examples))[:EXAMPLES_PER_PATTERN_MAX]


def _example(items: Any, turn: int) -> str:
    """Return a text for a part of the syntax tree. Each `turn` takes other alternatives."""
    text = ""
    for operator, value in items:
        match str(operator):
            case "LITERAL":
                text += chr(value)
            case "RANGE":
                text += chr(value[0])
            case "CATEGORY":
                text += "1" if str(value) == "CATEGORY_DIGIT" else "x"
            case "ANY" | "NOT_LITERAL" | "NEGATE":
                text += "x"
            case "IN":
                text += _example(value[:1], turn)
            case "BRANCH":
                text += _example(value[1][turn % len(value[1])], turn // len(value[1]))
            case "SUBPATTERN":
                text += _example(value[3], turn)
            case "MAX_REPEAT" | "MIN_REPEAT" | "POSSESSIVE_REPEAT":
                least, greatest, repeated = value
                count = max(least, min(greatest, 1 - turn % 2))
                text += _example(repeated, turn) * min(count, EXAMPLE_LENGTH_MAX)
            case _:
                pass  # An anchor or a lookahead matches no text.
    return text[:EXAMPLE_LENGTH_MAX]
