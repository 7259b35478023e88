"""
Recognises PHP source files, which are not served unless `types` lists them.

A PHP application keeps its scripts, and the passwords in them, next to its static files. A site without
backends may offer downloads, so its `.phar` files are served, and its `.inc` files unless they are PHP.
"""

import re
from collections.abc import Callable, Mapping
from typing import Final

from lb.http.files.static_paths import CODINGS, UNKNOWN_TYPE, mime_type
from lb.model import Files

# Copies have names such as `a.phpbak`, `a.php_old` and `a.php~`.
_EXTENSION: Final = re.compile(r"\.(php[a-z0-9]*+|pht(?:ml?)?|phar|inc)(?![a-z0-9])")
_SCRIPT_EXTENSION: Final = re.compile(r"\.(?:php[a-z0-9]*+|pht(?:ml?)?)(?![a-z0-9])")
# These extensions are not part of other names, as in `acme.inc.png` or `logo.phpbb.png`.
_CERTAIN_EXTENSION: Final = re.compile(r"php[0-9s]?|pht(?:ml?)?|phar")
_OPENING_TAG: Final = re.compile(rb"(?:\xef\xbb\xbf)?\s*+(?:#![^\n]*+\n)?<\?php\s", re.IGNORECASE)
START_BYTES: Final = 256  # The part of a file that `has_withheld_php_content` needs.


def is_php_source(path: str, types: Mapping[str, str]) -> bool:
    """
    Whether a file is a PHP script or a copy of one, such as `a.PHP`, `a.inc`, `a.php.bak` or `a.php.gz`.

    A file whose last extension has a MIME type, such as `a.php.js`, is not.

    Args:
        path: The file's decoded name or path.
        types: The route's additional MIME types, by extension. Listing `php` publishes the scripts.
    """
    name = path.rpartition("/")[2].lower()
    if all(extension in types for extension in _EXTENSION.findall(name)):
        return False
    for _, suffix in CODINGS:
        name = name.removesuffix(suffix)
    return name.rpartition(".")[2] not in types and mime_type(name, {}) == UNKNOWN_TYPE


def is_withheld_php_source(files: Files, path: str) -> bool:
    """Whether a route with these settings must treat a file as missing, because its name is PHP source's."""
    name = path.rpartition("/")[2].lower()
    if (_EXTENSION if files.beside_backends else _SCRIPT_EXTENSION).search(name) is None:
        return False
    types = dict(files.types)
    if files.beside_fastcgi:  # The site is known to run PHP, so `a.php.txt` counts too.
        found = _EXTENSION.findall(name)
        if any(each not in types and _CERTAIN_EXTENSION.fullmatch(each) for each in found):
            return True
    return is_php_source(path, types)


def has_withheld_php_content(files: Files, path: str, read_start: Callable[[], bytes]) -> bool:
    """
    Whether a file is PHP source under another extension, such as `wp-config.old` or Drupal's `a.module`.

    Args:
        files: The route's settings. Listing the extension, or `php`, in its `types` publishes the file.
        path: The file's decoded name or path.
        read_start: Returns the file's first `START_BYTES` bytes. It is called only if they matter.
    """
    _, dot, extension = path.rpartition("/")[2].lower().rpartition(".")
    if not dot or any(each in ("php", extension) for each, _ in files.types):
        return False
    if extension == "txt":  # Only HTTP backends show that the site is something other than PHP's directory.
        may_be_copy = files.beside_fastcgi or not files.beside_backends
    else:
        may_be_copy = extension != "phar" and mime_type(path, {}) == UNKNOWN_TYPE
    return may_be_copy and _OPENING_TAG.match(read_start()) is not None
