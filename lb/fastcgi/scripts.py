"""
Decides which script a request to a FastCGI route runs, or whether it gets a static file.

The first of these rules that applies wins:

1. The first segment that ends in `.php` and names a file that may run is the script. The rest is path info.
2. Another existing file is served.
3. A directory runs its `index.php`, or else serves its `index.html`.
4. Everything else runs the fallback. If that is not a script, the path counts as a missing static file.

If the directory is a whole project (see `project_layout`), only the scripts in its public part may run.
A route without `files` cannot see the directory, so it applies only rules 1 and 4, to the name alone.
"""

import re
from collections.abc import Callable
from enum import Enum
from typing import Final

from lb.http.files.project_layout import is_outside_web_roots, project_web_roots
from lb.http.files.script_call import ScriptCall
from lb.http.files.static_mounts import Mount, unread_prefix
from lb.http.files.static_paths import INDEX, target_path
from lb.http.paths import percent_decode
from lb.http.routes.route_patterns import decode_pattern, normal_path_matches, normalise_path_pattern
from lb.model import PHP_INDEX, FastCgi, Files

_PHP: Final = ".php"
_UPLOADS: Final = "uploads"  # Applications store their users' files in directories with this name.
_EXTENSION_BEFORE_SLASH: Final = re.compile(r"\.[A-Za-z][A-Za-z0-9]*+/")

# Given a name in the route's directory, returns its path without symlinks: relative if that is inside the
# directory, and with a final slash if it is a directory. The result is "" if nothing usable has that name.
Locate = Callable[[str], str]


class ScriptAction(Enum):
    """What to do with a request."""

    RUN = "run"
    SERVE = "serve"  # Serve a static file. If the method or the file rules that out, run the script.
    ADD_SLASH = "add slash"  # The script is a directory's index, but the path lacks the final slash.


class ScriptChoice:
    """The result of a lookup. `script` is None if neither the path nor the fallback names a script."""

    __slots__ = ("action", "script")

    def __init__(self, action: ScriptAction, script: ScriptCall | None) -> None:
        self.action = action
        self.script = script


class ScriptFinder:
    """The scripts of one path of a FastCGI route. `files` is None if Accord cannot see the directory."""

    __slots__ = ("_env", "_fallback", "_files", "_is_php", "_mount", "_patterns", "_runs_any")

    def __init__(self, settings: FastCgi, files: Files | None, mount: Mount) -> None:
        self._files = files
        self._mount = mount
        self._fallback = settings.fallback
        self._env = {name.encode(): value.encode() for name, value in settings.env}
        self._patterns = [decode_pattern(normalise_path_pattern(each)) or "" for each in settings.scripts]
        self._is_php = not settings.fallback or settings.fallback.endswith(_PHP)  # Otherwise it is CGI.
        self._runs_any = not settings.scripts and files is not None and self._is_php

    def split_target(self, received: bytes, target: bytes) -> tuple[str, str]:
        """
        Return the normalised path as the prefix that stands for the route's directory, and the rest.

        `received` is the client's request target, and `target` is the result of any rewrites. The rest is
        empty or starts with a slash, unless the path names nothing in the directory.
        """
        path = target_path(target)
        original = path if received == target else target_path(received)
        prefix = unread_prefix(self._mount.prefix, original, path)
        if not path or (path == original and prefix != self._mount.prefix):
            return self._mount.prefix, "*"  # The route has matched another reading, such as `/wiki;a`.
        return prefix, path[len(prefix) :]

    def find(self, prefix: str, rest: str, root: str, locate: Locate) -> ScriptChoice:
        """
        Choose the script for the result of `split_target`.

        Args:
            root: The directory as the backend sees it.
            locate: Looks up names. It is called only if the route has `files`, and may raise OSError.
        """
        name, info = _split_at_script(rest, 0)
        while name:
            real = name if self._files is None else locate(name)
            if self._may_run(name, real) and not self._is_private(name, locate):
                return ScriptChoice(ScriptAction.RUN, self._call(prefix, name, real, root, info))
            if not real.endswith("/"):
                break
            name, info = _split_at_script(rest, len(rest) - len(info))
        if self._files is None or rest == "*" or "%2F" in rest:
            return _file_or_fallback("", self.fallback_call(prefix, rest, root, locate))
        return self._find_file_or_index(prefix, rest, root, locate)

    def first_directory(self, rest: str) -> str:
        """
        Return the start of a path up to its second slash, or "" if that does not decide the script.

        If nothing has that name, `find` has the same result for it and for all paths below it.
        """
        first = rest[: rest.find("/", 1) + 1]
        return "" if "%" in first or _PHP in rest or not self._is_php else first

    def may_name_script(self, name: str) -> bool:
        """Whether a decoded name can affect which script runs, or with which path info."""
        return _PHP in name or not self._is_php

    def find_unchecked(self, path: bytes, root: str) -> ScriptCall:
        """Return the script for a path that the config names, without regard to the disk or to `scripts`."""
        prefix, rest = self.split_target(path, path)
        if rest == "*":
            prefix, rest = "", target_path(path)
        name, info = _split_at_script(rest, 0)
        if name:
            return self._call(prefix, name, name, root, info)
        fallback = self.fallback_call(prefix, rest, root, lambda _: "")
        if fallback is not None:
            return fallback
        index = f"{_decode(rest).rstrip('/')}/{PHP_INDEX}"[1:]
        return self._call(prefix, index, index, root, "")

    def _find_file_or_index(self, prefix: str, rest: str, root: str, locate: Locate) -> ScriptChoice:
        name = _decode(rest[1:])
        real = locate(name) if name else "/"
        if real.endswith("/"):
            directory = name.rstrip("/") + "/" if name else ""
            index = locate(directory + PHP_INDEX)
            if self._may_run(directory + PHP_INDEX, index) and not self._is_private(
                directory + PHP_INDEX, locate
            ):
                action = ScriptAction.RUN if rest.endswith("/") else ScriptAction.ADD_SLASH
                return ScriptChoice(action, self._call(prefix, directory + PHP_INDEX, index, root, ""))
            if not locate(directory + INDEX):
                real = ""
        return _file_or_fallback(real, self.fallback_call(prefix, rest, root, locate))

    def _may_run(self, name: str, real: str) -> bool:
        """Whether a client may name this script. `real` is the result of `Locate`."""
        if name == self._fallback:
            return not real.endswith("/")  # Only the backend may have the file.
        if not real.endswith(_PHP) or self._mount.is_hidden_file(name) or not self._is_listed(name):
            return False
        if self._files is None:
            # If `a.jpg` is a file, PHP would run it for `a.jpg/b.php` (cgi.fix_pathinfo).
            return _EXTENSION_BEFORE_SLASH.search(name) is None
        if real[0] == "/":
            return not _is_upload(_after_common_directory(real, self._files))
        return real in (name, self._fallback) or self._is_listed(real)

    def _is_private(self, name: str, locate: Locate) -> bool:
        """Whether a script is outside the public directory of a project."""
        if self._files is None or name == self._fallback:
            return False
        return is_outside_web_roots(name, project_web_roots(self._fallback, locate))

    def _is_listed(self, name: str) -> bool:
        """Whether `scripts` allows a name. Only a pattern that contains "uploads" allows an uploaded file."""
        is_upload = _is_upload(name)
        if self._runs_any:
            return not is_upload
        return any(
            normal_path_matches(each, "/" + name) and (not is_upload or _UPLOADS in each.lower())
            for each in self._patterns
        )

    def _call(self, prefix: str, name: str, real: str, root: str, info: str) -> ScriptCall:
        url = percent_decode(prefix) + b"/" + name.encode(errors="surrogateescape")
        return ScriptCall(name, real or name, root, url, percent_decode(info), self._env)

    def fallback_call(self, prefix: str, rest: str, root: str, locate: Locate) -> ScriptCall | None:
        """Return the call of the fallback script, or None if the route has no such script."""
        name = self._fallback
        if not name:
            return None
        real = name if self._files is None else locate(name) or name
        if name.endswith(_PHP):
            return self._call(self._mount.prefix, name, real, root, "")
        info = b"" if rest == "*" else percent_decode(rest)
        return ScriptCall(name, real, root, percent_decode(prefix), info, self._env)


def _file_or_fallback(real: str, fallback: ScriptCall | None) -> ScriptChoice:
    """Choose between the fallback script and a static file. `real` is the file's result of `Locate`."""
    if fallback is not None and (not real or real == fallback.real):  # A program is not a download.
        return ScriptChoice(ScriptAction.RUN, fallback)
    return ScriptChoice(ScriptAction.SERVE, fallback)


def _split_at_script(path: str, start: int) -> tuple[str, str]:
    """Split a path after its first `.php` segment beyond `start`. Return the decoded name, and the rest."""
    at = (path + "/").find(_PHP + "/", start)
    if at < 0 or "%2F" in path[:at]:  # A file name cannot contain a slash.
        return "", ""
    return _decode(path[1 : at + len(_PHP)]), path[at + len(_PHP) :]


def _decode(path: str) -> str:
    return percent_decode(path).decode(errors="surrogateescape") if "%" in path else path


def _is_upload(name: str) -> bool:
    return f"/{_UPLOADS}/" in "/" + name.lower()


def _after_common_directory(path: str, files: Files) -> str:
    """Return an absolute path without the leading directories that it shares with the route's directory."""
    parts, own = path.split("/"), (files.resolved or files.directory).split("/")
    shared = 0
    while shared < min(len(parts), len(own)) and parts[shared] == own[shared]:
        shared += 1
    return "/".join(parts[shared:])
