"""Finds the files of an nginx config, on disk or in the output of `nginx -T`."""

import glob
import os
import re
from fnmatch import fnmatchcase
from typing import BinaryIO, Final, Protocol

from lb.nginx_import.syntax.tree import NginxSyntaxError
from lb.support.text_files import decode_text

BYTES_MAX: Final = 16 * 1024 * 1024  # Of one file, and of all files with each repeated include.
_DUMP_HEADING: Final = re.compile(r"^[ \t]*# configuration\sfile (.+):[ \t]*\r?\n", re.MULTILINE)
# Standard error is not buffered like standard output, so its lines can be anywhere in a dump.
_MESSAGE: Final = re.compile(r"^(?:nginx: |\d{4}/\d\d/\d\d \d\d:\d\d:\d\d \[).*\n?", re.MULTILINE)
_DIRECTIVE_LINE: Final = re.compile(r"^[^#\n]*[;{}][ \t\r]*(?:#|$)", re.MULTILINE)
_WILDCARD: Final = re.compile(r"[*?[]")


class Sources(Protocol):
    """The files that `include` can name."""

    def matching(self, pattern: str) -> list[str] | None:
        """Return the files for an absolute pattern in nginx's order, or None if they are not available."""

    def read(self, path: str) -> str:
        """Return the text of a file that `matching` has named."""

    def ends_dump(self, path: str) -> bool:
        """Whether this is the last file of a dump, which includes any text that follows the dump."""


class DiskSources:
    """The files of this machine."""

    def matching(self, pattern: str) -> list[str] | None:
        if found := sorted(glob.glob(pattern)):
            return found
        # A missing or unreadable directory may have rules on the machine that runs nginx.
        is_empty = _WILDCARD.search(pattern) and os.access(os.path.dirname(pattern), os.R_OK | os.X_OK)
        return [] if is_empty else None

    def read(self, path: str) -> str:
        if os.path.exists(path) and not os.path.isfile(path) and path != os.devnull:
            raise NginxSyntaxError(path, 0, "this is not a regular file; include only config files")
        return read_file(path)

    def ends_dump(self, path: str) -> bool:
        return False


class DumpSources:
    """The files in the output of `nginx -T`. The first one is the main file."""

    def __init__(self, dump: str) -> None:
        parts = _DUMP_HEADING.split(_MESSAGE.sub("", dump))
        self.files: dict[str, str] = {}
        for name, text in zip(parts[1::2], parts[2::2], strict=True):
            if self.files.setdefault(os.path.abspath(name), text).strip() != text.strip():
                raise NginxSyntaxError(name, 0, "the dump has two versions of this file; run nginx -T again")

    def matching(self, pattern: str) -> list[str] | None:
        if not _WILDCARD.search(pattern):
            return [pattern] if pattern in self.files else None
        depth = pattern.count("/")  # Unlike fnmatch's wildcards, those of nginx stay within a directory.
        return sorted(name for name in self.files if name.count("/") == depth and fnmatchcase(name, pattern))

    def read(self, path: str) -> str:
        return self.files[path]

    def ends_dump(self, path: str) -> bool:
        return path == next(reversed(self.files))


def is_dump(text: str, name: str) -> bool:
    """
    Whether this is the output of `nginx -T`, perhaps after a prompt, a comment or another program's message.

    Raises NginxSyntaxError if directives precede it, because their includes could mean either kind of source.
    """
    heading = _DUMP_HEADING.search(text)
    if heading is None:
        return False
    if _DIRECTIVE_LINE.search(_MESSAGE.sub("", text[: heading.start()])):
        problem = "a file of nginx -T begins here, after other directives; import the whole dump alone"
        raise NginxSyntaxError(
            name, 1 + text.count("\n", 0, heading.start()), f"{problem}, or remove this line"
        )
    return True


def read_file(path: str) -> str:
    """Return the text of a file. Raises NginxSyntaxError."""
    try:
        with open(path, "rb") as file:
            return read_stream(file, path)
    except OSError as error:
        raise NginxSyntaxError(path, 0, f"cannot read the file: {error.strerror}") from None


def read_stream(stream: BinaryIO, name: str) -> str:
    """Return the text of an open file. Raises NginxSyntaxError."""
    content = stream.read(BYTES_MAX + 1)
    if len(content) > BYTES_MAX:
        raise too_large(name)
    if b"\0" in content:
        raise NginxSyntaxError(name, 0, "this is not a text file; save it as UTF-8")
    if b"\r" in content and b"\n" not in content:  # The first comment would hide the rest.
        raise NginxSyntaxError(name, 0, "its lines end with CR alone; save it with LF or CRLF")
    return decode_text(content, "replace")  # Old comments often have another encoding.


def too_large(name: str) -> NginxSyntaxError:
    """Return the error for a config that exceeds `BYTES_MAX`."""
    return NginxSyntaxError(name, 0, f"the config exceeds {BYTES_MAX >> 20} MiB; import it in parts")
