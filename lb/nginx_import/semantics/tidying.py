"""Recognises the redirects that only remove `index.php` or spare slashes from a URL."""

import re
from typing import Final

from lb.nginx_import.semantics.conditions import Comparison
from lb.nginx_import.syntax.tree import Directive

_ANY_TEXT: Final = r"\.[*+]|\[\^\\?\?\][*+]"
# An expression that names nothing else cannot single out something to protect.
_SPARE_PARTS: Final = re.compile(rf"(?:{_ANY_TEXT}|index\\?\.php|\\?[/?]|\{{2,\}}|[()^$|+])+")
_OWN_URL: Final = re.compile(r"(?:\$scheme://\$(?:http_)?host)?(?:/?\$[1-9])+(?:\$is_args\$args)?")


def only_tidies_urls(block: Directive, condition: Comparison) -> bool:
    """Whether an `if` does nothing but redirect to a shorter spelling of the same URL."""
    if len(block.children) != 1:
        return False
    match block.children[0].name, block.children[0].args, condition:
        case "return", ("301" | "302" | "307" | "308", target), ("$request_uri", "~" | "~*", pattern):
            pass
        case "rewrite", (pattern, target, "permanent" | "redirect"), ("$request_filename", "!-d", _):
            pass
        case _:
            return False
    return bool(_SPARE_PARTS.fullmatch(pattern) and _OWN_URL.fullmatch(target))
