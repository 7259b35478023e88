"""Derives a few requests from each rule of one server, whatever its names and ports are."""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice, product
from string import punctuation
from typing import Final, NamedTuple
from urllib.parse import quote

from lb.nginx_import.semantics.conditions import METHODS, Comparison, map_rows, parse_condition
from lb.nginx_import.semantics.examples import examples_of
from lb.nginx_import.semantics.locations import split_location
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.syntax.tree import Directive

ROWS_PER_MAP_MAX: Final = 8
COMBINATIONS_MAX: Final = 256  # Of a server's refusals with its prefix locations.
_HEADER_NAME: Final = re.compile(r"[a-z0-9_]+")


class Probe(NamedTuple):
    """A request that is meant for `rule`. `path` is percent-encoded, and `host` is "" for any name."""

    rule: Directive
    path: str
    is_refused: bool
    query: str = ""
    method: str = "GET"
    headers: tuple[tuple[str, str], ...] = ()
    host: str = ""


def probes_of(server: Directive, maps: Mapping[str, Directive]) -> list[Probe]:
    """Return requests for a server's rules, starting with `/`. `maps` has each `map` by its variable."""
    return [
        Probe(server, "/", _refuses(server)),
        *_block_probes(server, "/", maps),
        *_refusals_within_prefixes(server, maps),
    ]


def _refuses(block: Directive) -> bool:
    """Whether a block's own rules, or the access rules that it inherits, refuse some anonymous client."""
    if answer := block.first("return"):
        return answer.args[0].startswith(("4", "503"))
    logins = [*block.inherited("auth_basic"), *block.inherited("auth_request")]
    return (
        bool(block.find("internal"))
        or any(each.args != ("off",) for each in logins)
        or any(each.name == "deny" for each in block.inherited("allow", "deny"))
    )


def _block_probes(block: Directive, base: str, maps: Mapping[str, Directive]) -> Iterator[Probe]:
    for rule in block.find("location", "rewrite", "if", "limit_except"):
        yield from _rule_probes(rule, base, maps)
        yield from _block_probes(rule, _prefix_of(rule) or base, maps)


def _refusals_within_prefixes(server: Directive, maps: Mapping[str, Directive]) -> Iterator[Probe]:
    """Repeat the refusals that take precedence over a prefix location below that prefix."""
    refusals = [each for each in server.find("if", "location") if _refuses(each)]
    refusals = [each for each in refusals if each.name == "if" or split_location(each)[0].startswith("~")]
    prefixes = [each for each in server.walk() if _prefix_of(each) not in ("", "/")]
    for location, rule in islice(product(prefixes, refusals), COMBINATIONS_MAX):
        if rule.name == "if" or split_location(location)[0] != "^~":
            found = _rule_probes(rule, _prefix_of(location), maps)
            yield from islice((each for each in found if each.is_refused), 1)


def _prefix_of(rule: Directive) -> str:
    if rule.name != "location":
        return ""
    modifier, text = split_location(rule)
    return text if modifier in ("", "^~") and text.startswith("/") else ""


def _rule_probes(rule: Directive, base: str, maps: Mapping[str, Directive]) -> list[Probe]:
    if rule.name in ("location", "rewrite"):
        return [Probe(rule, path, rule.is_block and _refuses(rule)) for path in _paths_of(rule, base)]
    location = next((each for each in rule.scopes() if each.name == "location"), None)
    paths = [_encode(base.rstrip("/") + "/sample")] if location is None else _paths_of(location, base)
    if not paths:  # No request leads directly to a named location.
        return []
    plain = Probe(rule, paths[-1], _refuses(rule))
    if rule.name == "limit_except":
        allowed = {*map(str.upper, rule.args), "HEAD"}
        return [plain._replace(method=each) for each in METHODS if each not in allowed][:1]
    with suppress(UntranslatableError):  # The importer reports a malformed condition or map.
        return _condition_probes(plain, base, maps)
    return []


def _paths_of(rule: Directive, base: str) -> list[str]:
    modifier, text = split_location(rule) if rule.name == "location" else ("~", rule.args[0])
    if modifier.startswith("~"):
        paths = [_as_path(each, text, base) for each in examples_of(text)]
    else:
        paths = [text] if modifier == "=" else [text, text.rstrip("/") + "/sample"]
    return [_encode(each) for each in paths if each.startswith("/")]


def _as_path(example: str, pattern: str, base: str) -> str:
    if example.endswith("/."):  # Proxies would drop this segment, and so miss the rule for dotfiles.
        example += "sample"
    if example.startswith(base) or (pattern.startswith("^") and example.startswith("/")):
        return example
    return base.rstrip("/") + ("" if example.startswith("/") else "/sample") + example


def _encode(path: str) -> str:
    return quote(path, safe="/@:,;=+", errors="surrogateescape")


def _condition_probes(plain: Probe, base: str, maps: Mapping[str, Directive]) -> list[Probe]:
    """Return requests for which the condition of an `if` holds, and others for which it does not."""
    condition = parse_condition(plain.rule)
    if "-" in condition.operator:
        return [plain]
    variable, is_negated = _variable(condition.subject), condition.operator.startswith("!")
    if variable in maps:
        return list(_map_probes(plain, base, maps[variable], condition))
    pattern = _pattern_of(condition)
    examples = examples_of(pattern)
    matching = plain._replace(is_refused=plain.is_refused and not is_negated)
    other = plain._replace(is_refused=plain.is_refused and is_negated)
    if variable == "request_method":
        named = re.findall("[A-Z]+", condition.operand.upper())
        other = other._replace(method=next((each for each in METHODS if each not in named), "TRACE"))
    found = [each for text in examples if (each := _with_value(matching, base, variable, pattern, text))]
    return [*found, other] if found and is_negated else found


def _map_probes(plain: Probe, base: str, table: Directive, condition: Comparison) -> Iterator[Probe]:
    def with_result(result: str) -> Probe:
        is_met = result not in ("", "0") if not condition.operator else result == condition.operand
        return plain._replace(is_refused=plain.is_refused and is_met != condition.operator.startswith("!"))

    for row in map_rows(table)[:ROWS_PER_MAP_MAX]:
        is_expression = row.name.startswith("~")
        pattern = row.name.removeprefix("~").removeprefix("*") if is_expression else f"^{re.escape(row.name)}"
        for text in examples_of(pattern)[:1]:
            if found := _with_value(with_result(row.args[0]), base, _variable(table.args[0]), pattern, text):
                yield found
    yield with_result(next((each.args[0] for each in table.find("default")), ""))


def _variable(subject: str) -> str:
    return subject.removeprefix("$").strip("{}").lower()


def _pattern_of(condition: Comparison) -> str:
    if not condition.operator:
        return "sample"
    return condition.operand if "~" in condition.operator else f"^{re.escape(condition.operand)}"


def _with_value(probe: Probe, base: str, variable: str, pattern: str, text: str) -> Probe | None:
    """Return the request in which a variable has an example of a pattern, if a client can arrange that."""
    source, _, name = variable.partition("_")
    encoded = quote(text, safe=punctuation.replace("#", ""), errors="surrogateescape")
    fits_header = _HEADER_NAME.fullmatch(name) and text.isascii() and text.isprintable()
    if variable in ("uri", "document_uri"):
        probe = probe._replace(path=_encode(_as_path(text, pattern, base)))
    elif variable == "request_uri":
        path, _, query = _as_path(encoded, pattern, base).partition("?")
        probe = probe._replace(path=path, query=query)
    elif variable in ("args", "query_string"):
        probe = probe._replace(query=encoded)
    elif source == "arg":
        probe = probe._replace(query=f"{name}={encoded}")
    elif variable == "request_method" and re.fullmatch("[A-Za-z]+", text):
        probe = probe._replace(method=text.upper())
    elif variable in ("host", "http_host"):
        probe = probe._replace(host=text.lower())
    elif source == "http" and fits_header:
        probe = probe._replace(headers=((name.replace("_", "-"), text.strip()),))
    elif source == "cookie" and fits_header:
        probe = probe._replace(headers=(("cookie", f"{name}={text}"),))
    else:
        return None
    return probe
