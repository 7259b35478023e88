"""Finds the routes that serve the files of a PHP application, and so must obey its `.htaccess` files."""

from __future__ import annotations

import os
from pathlib import PurePath
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from lb.config.sections.schema import Config


def routes_with_php_files(config: Config) -> set[str]:
    """
    Return the names of the public routes of PHP sites, and of other routes that serve the same files.

    A host name for assets, or a static site in the parent directory, would otherwise publish what the
    application has closed.
    """
    beside_fastcgi = config.file_routes_beside_backends(fastcgi=True)
    if not beside_fastcgi:
        return set()
    directories = {
        name: PurePath(os.path.normpath(route.files))
        for name, route in config.route.items()
        if route.files is not None and not route.internal
    }
    applications = {each for name, each in directories.items() if config.uses_fastcgi(config.route[name])}
    around = {parent for each in applications for parent in each.parents}
    return {
        name
        for name, each in directories.items()
        if name in beside_fastcgi or each in around or not applications.isdisjoint((each, *each.parents))
    }
