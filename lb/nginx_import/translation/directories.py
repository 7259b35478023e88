"""Translates `root` and `alias`."""

import os
from typing import Final, NamedTuple

from lb.nginx_import.semantics.locations import split_location
from lb.nginx_import.semantics.processing import Processing, ServerRules
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.semantics.values import Variable, join, leading_text
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import Table
from lb.nginx_import.translation.templates import keeping_query, replace_prefix, rewrite_plugin

NGINX_PREFIX: Final = "/usr/share/nginx"  # Where Debian and Red Hat resolve a relative `root`.


class Directory(NamedTuple):
    """A directory, and the plugins that turn a request's path into the path within it."""

    directory: str
    rewrites: list[Table]
    source: Directive


def find_mount(rules: ServerRules, state: Processing) -> Directory | None:
    """Return where a block's files are, or None if it names no directory."""
    found = rules.report.take(state.scope, "root", "alias")
    if not found:
        return None
    directive = found[-1]
    modifier, prefix = split_location(directive.parent or directive)
    if directive.name == "alias" and modifier.startswith("~"):
        return _mount_of_expression(state, directive)
    path = state.variables.text(directive, directive.args[0])
    if not path.startswith("/"):
        rules.report.changed(directive, f"the relative path is taken to be below {NGINX_PREFIX}")
        path = os.path.join(NGINX_PREFIX, path)
    if directive.name == "root":
        return Directory(os.path.normpath(path), [], directive)
    if prefix.endswith("/") and not path.endswith("/") and modifier != "=":
        raise UntranslatableError(
            directive, "it lacks the location's final slash, so nginx serves other files"
        )
    if modifier == "=" or (os.path.splitext(prefix)[1] and not path.endswith("/")):
        directory, name = os.path.split(path)
        rename = [] if prefix == f"/{name}" else [replace_prefix(prefix, f"/{name}")]
        return Directory(directory, rename, directive)
    strip = [{"use": "rewrite", "strip_prefix": prefix.rstrip("/")}] if prefix != "/" else []
    return Directory(os.path.normpath(path), strip, directive)


def _mount_of_expression(state: Processing, alias: Directive) -> Directory:
    """Within a regular expression, `alias` names the whole file."""
    value = state.variables.value(alias.args[0])
    directory, _, start = leading_text(value).rpartition("/")
    if not directory.startswith("/") or Variable("request_uri") in value:
        raise UntranslatableError(alias, "its directory depends on the request")
    path = keeping_query(join((f"/{start}", *value[1:])))
    return Directory(directory, [rewrite_plugin(alias, path, state.variables, len(state.changes))], alias)


def file_of(mount: Directory, path: str) -> str | None:
    """Return the file for one path, or None if the mount needs more than the removal of a prefix."""
    if any("strip_prefix" not in each for each in mount.rewrites):
        return None
    prefix = "".join(each["strip_prefix"] for each in mount.rewrites)
    return os.path.join(mount.directory, path.removeprefix(prefix).lstrip("/"))
