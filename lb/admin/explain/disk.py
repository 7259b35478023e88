"""What an explanation needs to know about the files of a route."""

import os
from functools import partial
from typing import Final, Protocol

from lb.fastcgi.scripts import Locate
from lb.fs.htaccess_file import read_htaccess
from lb.fs.private_paths import matches_private_paths
from lb.fs.safe_open import open_beneath
from lb.fs.script_directory import ScriptDirectory
from lb.http.files.htaccess_rules import HtaccessRules
from lb.http.files.php_sources import START_BYTES, has_withheld_php_content, is_withheld_php_source
from lb.http.files.private_files import reason_for_privacy
from lb.http.files.project_layout import project_web_roots
from lb.model import Files

PHP_SOURCE: Final = "PHP scripts are not served unless types lists their extension"


class Disk(Protocol):
    """The directories of a config. Each method may block, and may raise OSError."""

    def find_file(self, files: Files, name: str) -> tuple[str, str]:
        """Return a file's name with symlinks resolved, and why it is not served, or ""."""

    def script_directory(self, files: Files) -> tuple[str, Locate]:
        """Return the directory's path without symlinks, and the function that looks up its scripts."""

    def reason_to_close(self, files: Files, name: str, real: str, roots: tuple[str, ...]) -> str:
        """Return the result of `reason_for_privacy` for a file or a script."""


class LocalDisk:
    """The `Disk` of this machine. `private` has the paths that no route may serve."""

    def __init__(self, private: tuple[str, ...]) -> None:
        self._private = private

    def find_file(self, files: Files, name: str) -> tuple[str, str]:
        private, top = (*self._private, *files.internal_directories), files.directory
        fd, real, _, _ = open_beneath(
            top,
            name,
            links=files.external_symlinks,
            public=files.public_files,
            is_private=lambda _, path, info: matches_private_paths(private, path, info),
        )
        try:
            is_copy = has_withheld_php_content(files, name, partial(os.pread, fd, START_BYTES, 0))
        finally:
            os.close(fd)
        if is_copy or is_withheld_php_source(files, real):
            return real, PHP_SOURCE
        roots = project_web_roots(files.fallback_script, lambda each: os.path.exists(os.path.join(top, each)))
        return real, self.reason_to_close(files, name, real, roots)

    def script_directory(self, files: Files) -> tuple[str, Locate]:
        directory = ScriptDirectory(
            files.directory, links=files.external_symlinks, barred=files.internal_directories
        )
        return directory.path, directory.locate

    def reason_to_close(self, files: Files, name: str, real: str, roots: tuple[str, ...]) -> str:
        if not files.reads_htaccess:
            return ""
        top = files.directory
        return reason_for_privacy(
            files, name, roots, lambda each: HtaccessRules(read_htaccess(top, each)), real
        )
