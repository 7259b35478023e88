"""Invents texts that a regular expression matches."""

from typing import Any, Final

from lb.nginx_import.semantics.expressions import syntax_tree

EXAMPLES_PER_PATTERN_MAX: Final = 4
EXAMPLE_LENGTH_MAX: Final = 200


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
