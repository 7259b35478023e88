"""Recognises an `if` that only refuses requests by a header, so that it needs no routes."""

import re
from typing import NamedTuple

from lb.http.header_policy import DROPPED_FROM_REQUEST, is_identity_header
from lb.nginx_import.semantics import expressions
from lb.nginx_import.semantics.conditions import Comparison, Variables, any_of, map_rows, row_pattern
from lb.nginx_import.semantics.directives import is_needless
from lb.nginx_import.semantics.values import names_in
from lb.nginx_import.syntax.tree import Directive


class HeaderRefusal(NamedTuple):
    """A `return` for the requests whose header matches a pattern of `header_filter`."""

    action: Directive
    header: str
    patterns: tuple[str, ...]

    @property
    def status(self) -> int:
        return int(self.action.args[0])


def header_refusal(block: Directive, condition: Comparison, variables: Variables) -> HeaderRefusal | None:
    """Return what an `if` refuses, unless it does anything else. Raises UntranslatableError."""
    actions = [each for each in block.children if not is_needless(each)]
    if [each.name for each in actions] != ["return"] or not re.fullmatch("[45][0-9]{2}", actions[0].args[0]):
        return None
    if any(
        actions[0].args[0] in x.args and x.args[-2].startswith("=") for x in block.inherited("error_page")
    ):
        return None  # The response is no refusal after all.
    if condition.operator not in ("", "=", "!=", "~", "~*"):
        return None
    name = condition.subject[1:].lower()
    table = None if name in variables.assigned else variables.maps.get(name)
    header = _header_of(table.args[0] if table else condition.subject, variables)
    if not header:
        return None
    patterns = _patterns_of_map(table, condition) if table else _patterns(block, condition)
    return HeaderRefusal(actions[0], header, patterns) if patterns else None


def _header_of(subject: str, variables: Variables) -> str:
    """Return the header that a variable stands for, if plugins see it as the client has sent it."""
    found = re.fullmatch(r"\$(http_(\w+))", subject.lower())
    if found is None or found[1] in variables.assigned or found[1] in variables.maps:
        return ""
    header = found[2].replace("_", "-")
    is_hidden = header.encode() in DROPPED_FROM_REQUEST or is_identity_header(header.encode())
    return "" if is_hidden or header == "host" else header


def _patterns(block: Directive, condition: Comparison) -> tuple[str, ...]:
    if condition.operator.startswith("~"):
        return ("~" + expressions.to_re2(block, condition.operand, ignores_case=condition.operator == "~*"),)
    if condition.operator == "=" and not names_in([condition.operand]):
        return (f"={condition.operand}" if condition.operand else "",)
    return ()


def _patterns_of_map(table: Directive, condition: Comparison) -> tuple[str, ...]:
    """Return the patterns of a `map` that lists the refused values, without exceptions."""
    default = next((each.args[0] for each in table.find("default") if each.args), "")
    rows = map_rows(table)
    results = [*(each.args[0] for each in rows), default]
    if condition.operator.startswith("~") or names_in([*results, condition.operand]):
        return ()
    refuses = [_holds(condition, each) for each in results]
    count = refuses.count(True)
    if refuses[-1] or not all(refuses[:count]):
        return ()
    named = [row_pattern(each) for each in rows[:count] if each.name]
    return ("",) * (len(named) < count) + (("~" + any_of(named),) if named else ())


def _holds(condition: Comparison, text: str) -> bool:
    if not condition.operator:
        return text not in ("", "0")
    return (text == condition.operand) == (condition.operator == "=")
