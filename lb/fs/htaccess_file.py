"""Reads the `.htaccess` file of a served directory. This may block."""

import errno
import os
from typing import Final

from lb.fs.safe_open import read_regular_file

HTACCESS: Final = ".htaccess"
HTACCESS_BYTES_MAX: Final = 256 * 1024
_NOT_A_FILE: Final = (errno.ENOENT, errno.EISDIR, errno.EINVAL, errno.ELOOP)


def is_usable(content: bytes) -> bool:
    """Whether a file's directives can be read. In UTF-16, even the first one has a null byte."""
    return len(content) <= HTACCESS_BYTES_MAX and b"\0" not in content[:4]


def read_htaccess(top: str, directory: str) -> bytes:
    """
    Return the directives for a subdirectory of `top`, which is "" or ends with a slash. May raise OSError.

    An unreadable or unusable file denies everything, as in Apache. The one at the top does not, because it
    mostly has rewrite rules, is often readable only by its owner, and would close the whole site.
    """
    try:
        content = read_regular_file(os.path.join(top, directory + HTACCESS), HTACCESS_BYTES_MAX)
        if is_usable(content):
            return content
    except OSError as error:
        if error.errno in _NOT_A_FILE:
            return b""
        if not isinstance(error, PermissionError):
            raise
    return b"Require all denied" if directory else b""
