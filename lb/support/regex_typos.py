"""Recognises the typing mistakes that leave a regular expression valid, but unable to match."""

import re
from typing import Final

CONTROL_HINT: Final = (
    r"in double quotes, TOML turns \b, \e, \f, \n, \r and \t into control characters, so use single quotes"
)
# What a pasted line leaves behind: a space, nginx's `;` or `{`, or the `/i` of JavaScript and PHP.
_TEXT_AFTER_END: Final = re.compile(r"(?<!\\)(?:\\\\)*+\$(?:[\s;,{]++|/[a-z]*+)\Z")


def reject_regex_typos(source: str) -> None:
    """Raise ValueError for such a mistake. The error does not quote the expression, which may be a secret."""
    if re.search(r"[\x00-\x1f]", source):
        raise ValueError(f"it has a control character, which cannot match; {CONTROL_HINT}")
    if _TEXT_AFTER_END.search(source):
        raise ValueError("nothing can match the text or space after the final $; remove it")
