"""Recognises the refusals that a route without backends makes by itself, and so cannot lose."""

import re
from typing import Final

from lb.config.checks.route_models import RoutePath
from lb.config.checks.route_overlap import directory_of
from lb.http.routes.pattern_prefixes import has_alternatives

_PHP_NAMES: Final = re.compile(r"(?:\\\.|\[\.\])php\$?$")
_DOTFILES: Final = re.compile(r"~(?:\(\?i\))?/(?:\\\.|\[\.\])(?![?*{])")


def serves_nothing_of(inner: RoutePath, guard: RoutePath) -> bool:
    """Whether `inner` has only static files, and sends none for the requests that `guard` refuses."""
    route = inner.route
    if route.upstream_names() or route.files is None:
        return False
    if guard.route.method and {"GET", "HEAD"}.isdisjoint(guard.route.method):
        return True
    expression = guard.path or ""
    if expression[:1] != "~" or has_alternatives(expression):
        return False
    if any(each.traits.rewrites_path for each in route.plugins):
        return False  # The expression describes URLs, which then say nothing about the files' names.
    if _PHP_NAMES.search(expression):
        return "php" not in route.types
    return bool(_DOTFILES.match(expression)) and _hides_every_dotfile(inner)


def _hides_every_dotfile(inner: RoutePath) -> bool:
    """Whether no dotfile is allowed, and `.well-known` at the top of the mount is out of reach."""
    directory = directory_of(inner.path)
    is_below_top = (inner.path or "")[:1] == "/" and len(directory) > len(inner.mount_prefix)
    return is_below_top and "/." not in directory and not inner.route.allow_dotfiles
