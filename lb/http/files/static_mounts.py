"""
Maps a route's URLs to the files in its directory, also if plugins rewrite the path.

The file name comes from the rewritten path. A redirect must use the path that the client sent,
because the client resolves relative links against that path.
"""

import re
from collections.abc import Sequence
from typing import Final

from lb.http.files.static_paths import decode_file_name, is_hidden, mount_prefix, target_path
from lb.http.rewriting import ANY_NAME, is_below, path_rewrite_rules, rewritten_path
from lb.model import Files, PluginUse

_GLOB_CHARS: Final = re.compile(r"[*?[]")


class Mount:
    """
    One path of a route with static files.

    In all methods, `received` is the request target as the client sent it, and `target` is the
    request target after plugins have rewritten it.

    Attributes:
        prefix: The route's path prefix, or "" if it has none.
        rules: The rewrites that run for the route.
        directories: The URL prefixes that a rewrite maps to a directory. The values are "" for the
            route's own directory, or the name of a subdirectory with a trailing slash.
    """

    __slots__ = ("_dotfiles", "directories", "prefix", "rules")

    def __init__(self, path: str | None, files: Files, plugins: Sequence[PluginUse] = ()) -> None:
        """`path` is the route's path pattern, and `plugins` are all that run for the route."""
        self.prefix = mount_prefix(path)
        self._dotfiles = files.allow_dotfiles
        if path is not None and path[0] == "=" and (exact := decode_file_name(path[1:].encode(), "")):
            # A route that names exactly one file may serve it, whatever its name.
            self._dotfiles = (*files.allow_dotfiles, "/" + _GLOB_CHARS.sub(r"[\g<0>]", exact))
        self.rules = path_rewrite_rules(plugins)
        self.directories: dict[str, str] = {}
        for url in [self.prefix, *[rule.start.rstrip("/") for rule in self.rules]] if self.rules else []:
            probe = url + ANY_NAME
            name = self._file_name_for_path(probe, rewritten_path(self.rules, probe))
            if name is not None and name.rpartition("/")[2] == "\x01":
                self.directories[url] = name[:-1]

    def file_name(self, received: bytes, target: bytes) -> str | None:
        """Return the requested name like `decode_file_name`. The name may be hidden."""
        if received == target:
            return decode_file_name(target, self.prefix)
        original = target_path(received)
        name = self._file_name_for_path(original, target_path(target))
        if name is not None and name[-1:] in "/" and original in self.directories:
            return name[:-1] or "."  # Stripping "/docs" gives "/", but the client omitted the slash.
        return name

    def is_hidden_file(self, name: str) -> bool:
        """Whether `name` is or is inside a dotfile that the route does not allow."""
        return is_hidden(name, self._dotfiles)

    def redirects_to_slash(self, received: bytes, target: bytes) -> bool:
        """
        Whether to redirect a request for a directory to the same URL with a trailing slash.

        If a rewrite chose the directory, that URL may lead elsewhere or back to this decision.
        """
        if received == target:
            return True
        original, last = target_path(received), target_path(target).rpartition("/")[2]
        if original.endswith("/") or not (original in self.directories or original.endswith("/" + last)):
            return False
        return (
            rewritten_path(self.rules, original + "/")
            == rewritten_path(self.rules, original).rstrip("/") + "/"
        )

    def _file_name_for_path(self, original: str, path: str) -> str | None:
        return decode_file_name(path.encode(), unread_prefix(self.prefix, original, path))


def unread_prefix(prefix: str, original: str, path: str) -> str:
    """Return the part of a rewritten path that is not looked up. A route's prefix is never removed twice."""
    stripped = original != path and original.endswith(path)
    return prefix if is_below(path, prefix) and not stripped else ""
