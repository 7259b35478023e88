r"""
Checks an operator's regular expression, and prepares it for RE2.

Operators bring their expressions from nginx, Apache or Python, and RE2 reads some of them more narrowly.
A rule must not silently become weaker, so each such construct is either rejected or translated:

| Construct | In RE2 | Here |
|---|---|---|
| `{,3}`, `{03}` | Literal text | Rejected |
| `$` | Only the very end | Also before a final line feed |
| `\w`, `\d`, `\s` | Only ASCII | Also other scripts |
| `\b` | Only next to ASCII letters | Rejected where that matters |
| A final `(?!text)` | Unsupported | The list of all other continuations |
"""

import re
from typing import Final

# The largest `n` in `{n}`. For `a.{n}b`, a client can make RE2 track `n` partial matches at each byte.
REGEX_REPEAT_MAX: Final = 64
EXCLUDED_CHARS_MAX: Final = 200  # For each alternative in a final `(?!...)`.
# Other engines treat these as forms of `i` if they ignore case.
TURKISH_I: Final = "\N{LATIN SMALL LETTER DOTLESS I}\N{LATIN CAPITAL LETTER I WITH DOT ABOVE}"

_TOKEN: Final = re.compile(
    r"""
    \\Q.*?(?:\\E|\Z) | \\[xpP]\{\^?\w*+\} | \\.                     # Quoted text, or an escape.
    | \[\^?+\]?+(?:\[:\^?[a-z]++:\]|\\.|[^\]])*+\]?              # A class.
    | \{[0-9]*+,?[0-9]*+\}\+? | [*+?]\+                             # A counted or possessive repetition.
    | \(\?(?:<?[=!]|P=|[>\#(]|[a-zA-Z-]*+[:)])                      # The start of a special group.
    | .
    """,
    re.VERBOSE | re.DOTALL,
)
_ESCAPE: Final = re.compile(r"\\.", re.DOTALL)
_LITERAL: Final = re.compile(r"\\[^A-Za-z0-9]|\[[^\\^]\]|[^\\.^$*+?()\[|]")
_UNSUPPORTED: Final = (
    (r"\(\?=", "RE2 has no lookahead; match the text itself, as in a/b instead of a(?=/b)"),
    (
        r"\(\?!",
        "RE2 has no lookahead; give the excluded requests a route of their own, or in a path, exclude only"
        r" plain text at the end of the expression, as in /\.(?!well-known/)",
    ),
    (r"\(\?<[=!]", "RE2 has no lookbehind; match the preceding text itself, as in [^a]b instead of (?<!a)b"),
    (r"\\[1-9gk]|\(\?P=|\(\?\(", r"RE2 has no backreferences; list the cases, as in aa|bb for (a|b)\1"),
    (r"\(\?>", "RE2 needs no atomic groups; write (?:...) instead of (?>...)"),
    (r"[*+?]\+|\{[0-9,]+\}\+", "RE2 needs no possessive quantifiers; write a* instead of a*+"),
    (r"\(\?#", "RE2 has no comments; put the comment after the value, behind a #"),
    (r"\(\?[imsU-]*+[a-zA-Z].*", "RE2 has only the flags i, m, s and U; remove the others"),
    (r"\{,[0-9]*\}", "RE2 reads a repetition without a minimum as text; write {0,3} instead of {,3}"),
    (r"\{(?:[0-9]+,)?0[0-9].*", "RE2 reads a count with a leading zero as text; write {3} instead of {03}"),
    (r"\\Z", r"RE2 has no \Z; write $"),
    (r"\\[uUN]", r"RE2 has no \u, \U or \N; write the character itself, or its number as in \x{e9}"),
    (r"\\C", r"\C could match a part of a character; write a dot"),
)
_BEYOND_ASCII: Final = r"\x{80}-\x{10ffff}"
# What a shorthand stands for inside brackets. The exact list of all letters would be a thousand times larger.
_WIDER: Final = {r"\w": rf"{_BEYOND_ASCII}\w", r"\d": r"\p{Nd}", r"\s": r"\v\x1c-\x1f\x85\pZ\s"}
# A negated class matches more if its members are fewer.
_NARROWER: Final = {r"\W": r"\x00-/:-@\[-\^`{-\x7f", r"\D": r"\P{Nd}", r"\S": r"\x00-\x08\x0e-\x1b!-\x7f"}


def split_tokens(source: str) -> list[str]:
    """Split an expression into its escapes, classes, counts, starts of groups and other characters."""
    return _TOKEN.findall(source)


def check_syntax(source: str) -> None:
    """Raise ValueError, with an alternative, for a construct that RE2 lacks or would read as plain text."""
    for token in _TOKEN.findall(source):
        if len(token) == 1:
            continue
        for construct, advice in _UNSUPPORTED:
            if re.fullmatch(construct, token):
                raise ValueError(advice)
        counts = token[1:-1].split(",") if token[0] == "{" else []
        if any(each.isdigit() and float(each) > REGEX_REPEAT_MAX for each in counts):
            raise ValueError(f"a repetition count is above {REGEX_REPEAT_MAX}; use + or *")


def translate(source: str) -> tuple[str, str]:
    """
    Return an expression for paths in RE2's syntax.

    Returns:
        The expression for the match itself, and one for the text that must follow it, which is empty unless
        `source` ends with `(?!text)`.

    Raises:
        ValueError: The expression has an unsupported construct.
    """
    tokens: list[str] = _TOKEN.findall(source)
    takes_rest = tokens[-3:] == [")", ".", "*"]  # The customary rule for nginx is `/\.(?!well-known).*`.
    excluded = _final_exclusions(tokens[:-2] if takes_rest else tokens)
    if excluded:
        tokens = tokens[: tokens.index("(?!")]
    check_syntax("".join(tokens))
    if r"\B" in tokens or (r"\b" in tokens and (r"\w" in source or not source.isascii())):
        raise ValueError(r"in RE2, \b and \B know only ASCII letters; name the separators, as in (/|\.|$)")
    ignores_case = any(each[:2] == "(?" and "i" in each for each in tokens)
    matched = "".join([_translate_token(each, ignores_case=ignores_case) for each in tokens])
    if not excluded:
        return matched, ""
    return (f"{matched}{_none_of(excluded)}.*", "") if takes_rest else (matched, _none_of(excluded))


def required_text(source: str) -> str:
    """Return lower-case text that every ASCII match of a valid expression contains. It may be empty."""
    runs = [""]
    depth = 0
    for token in _TOKEN.findall(source):
        is_flag = token[0] == "(" and token[-1] == ")"
        if (token == "|" and not depth) or token[:2] in (r"\x", r"\p", r"\P", r"\Q", r"\0"):
            return ""  # These escapes may continue in the next tokens.
        if token[0] in "*+?{" or is_flag:  # A quantifier after a flag applies to what precedes the flag.
            runs[-1] = runs[-1][:-1]
        elif not depth and token.isascii() and _LITERAL.fullmatch(token):
            runs[-1] += token[1:2] or token
            continue
        elif token[0] in "()":
            depth += 1 if token[0] == "(" else -1
        runs.append("")
    return max(runs, key=len).lower()


def required_texts(source: str) -> list[str]:
    """Like `required_text`, but a match contains only one of them: `[.](a|b)$` gives `.a` and `.b`."""
    tokens = _TOKEN.findall(source)
    opening = next((at for at, token in enumerate(tokens) if token in ("(", "(?:")), len(tokens))
    if ")" not in tokens[opening:]:
        return [required_text(source)]
    closing = tokens.index(")", opening)
    before, inside, after = tokens[:opening], tokens[opening + 1 : closing], tokens[closing + 1 :]
    may_repeat = bool(after) and (after[0][0] in "*+?{" or after[0][:2] == "(?")
    if may_repeat or not all(each == "|" or _LITERAL.fullmatch(each) for each in inside):
        return [required_text(source)]
    choices = [""]
    for token in inside:
        if token == "|":
            choices.append("")
        else:
            choices[-1] += token
    return [required_text("".join([*before, each, *after])) for each in choices]


def _translate_token(token: str, *, ignores_case: bool) -> str:
    if token == "$":
        return r"(?:\n?$)"
    if token in _WIDER:
        return f"[{_WIDER[token]}]"
    if token[0] == "[":
        members = _NARROWER if token[:2] == "[^" else _WIDER
        return _ESCAPE.sub(lambda found: members.get(found[0], found[0]), token)
    return f"[i{TURKISH_I}]" if ignores_case and token in TURKISH_I else token


def _final_exclusions(tokens: list[str]) -> list[str]:
    """Return the alternatives of a final `(?!a|b)`, or nothing unless all of them are plain text."""
    if "(?!" not in tokens or tokens[-1] != ")":
        return []
    texts = [""]
    for token in tokens[tokens.index("(?!") + 1 : -1]:
        if token == "|":
            texts.append("")
        elif _LITERAL.fullmatch(token) and len(texts[-1]) < EXCLUDED_CHARS_MAX:
            texts[-1] += token[1:2] or token
        else:
            return []
    return texts if all(texts) else []


def _none_of(texts: list[str]) -> str:
    """Return an expression that matches wherever none of `texts` follows: `ab` gives `$|[^a]|a($|[^b])`."""
    rests: dict[str, list[str]] = {}
    for text in texts:
        rests.setdefault(f"\\x{{{ord(text[0]):x}}}", []).append(text[1:])
    longer = [first + _none_of(rest) for first, rest in rests.items() if all(rest)]
    return "(?:" + "|".join([r"\z", f"[^{''.join(rests)}]", *longer]) + ")"
