"""Recognises a `files` directory that is a whole PHP project, of which only a subdirectory is public."""

from collections.abc import Callable
from typing import Final

from lb.http.files.static_paths import INDEX
from lb.model import PHP_INDEX

WEB_ROOTS: Final = ("public", "web", "webroot", "pub", "htdocs", "public_html", "html", "www", "wordpress")


def project_web_roots(fallback: str, exists: Callable[[str], object]) -> tuple[str, ...]:
    """
    Return the only subdirectories that may be public, each with a final slash, or () if there is no limit.

    A Composer project without an index has no page at its top, so nobody can have meant to publish that.

    Args:
        fallback: The route's fallback script, or "".
        exists: Returns a true value if the directory has a file with this name.
    """
    if not fallback or exists(fallback) or not exists("composer.json") or exists(INDEX) or exists(PHP_INDEX):
        return ()
    return tuple([f"{each}/" for each in WEB_ROOTS if exists(f"{each}/{fallback}")])


def is_outside_web_roots(name: str, roots: tuple[str, ...]) -> bool:
    """Whether the result of `project_web_roots` keeps a file private."""
    return bool(roots) and not name.startswith(roots)
