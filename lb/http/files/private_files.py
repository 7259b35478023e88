"""Decides whether a PHP application keeps a static file private, by an `.htaccess` file or by its layout."""

from __future__ import annotations

from collections.abc import Callable
from urllib.parse import quote

from lb.fs.htaccess_file import HTACCESS
from lb.http.files.htaccess_rules import HtaccessRules
from lb.http.files.project_layout import is_outside_web_roots
from lb.http.routes.route_patterns import path_matches
from lb.model import Files


def reason_for_privacy(
    files: Files, name: str, roots: tuple[str, ...], rules_of: Callable[[str], HtaccessRules | None]
) -> str:
    """
    Return why a file is private, or "" if it may be served.

    Args:
        files: The route's settings.
        name: The file's name, relative to the route's directory.
        roots: The result of `project_web_roots`.
        rules_of: Returns the rules of a directory, whose name is "" or ends with a slash.
    """
    if is_outside_web_roots(name, roots):
        return f"files is a whole PHP project, of which only {' and '.join(roots)} is public"
    end = name.rfind("/") + 1
    base = name[end:]
    is_open = False  # Apache applies the `<Files>` sections further up even to a directory that is open.
    while True:
        rules = rules_of(name[:end])
        if rules is not None:
            by_name = rules.denies_by_name(base)
            verdict = by_name if is_open else rules.denies(base)
            if verdict and not _is_ignored(files, name[:end]):
                return f"/{name[:end]}{HTACCESS} denies it or is unreadable, and is not in ignore_htaccess"
            # An ignored file still grants, because it may be listed only to end a warning.
            if by_name is False:
                return ""
            is_open = is_open or verdict is False
        if not end:
            return ""
        end = name.rfind("/", 0, end - 1) + 1


def _is_ignored(files: Files, directory: str) -> bool:
    url = quote(f"/{directory}{HTACCESS}", errors="surrogateescape")
    return any(path_matches(each, url) for each in files.ignore_htaccess)
