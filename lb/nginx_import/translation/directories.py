"""Translates `root` and `alias`, and the scripts of `fastcgi_pass`."""

import os
import re
from typing import Final, NamedTuple

from lb.nginx_import.semantics.locations import PathKind, split_location
from lb.nginx_import.semantics.processing import Processing, ServerRules
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.semantics.values import Variable, join, leading_text, literal
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import Handling, Table
from lb.nginx_import.translation.pools import translate_pool
from lb.nginx_import.translation.templates import keeping_query, replace_prefix, rewrite_plugin

NGINX_PREFIX: Final = "/usr/share/nginx"  # Where Debian and Red Hat resolve a relative `root`.
_SCRIPT_FILENAME: Final = re.compile(
    r"(\$document_root|\$realpath_root|/[^$]*?)/?(\$fastcgi_script_name|/[^/$]+)"
)
_SCRIPT_EXTENSIONS: Final = re.compile(r"\.\((?:\?:)?(?:(?:php[0-9]?|phtml|phar)\|?)+\)")
_OTHER_CHOICE: Final = re.compile(r"\((?:(?!php)[^()|])*\|(?:(?!php)[^()])*\)")
# Accord sets these variables itself.
_CGI_VARIABLES: Final = re.compile(
    r"SCRIPT_(FILE)?NAME|QUERY_STRING|REQUEST_(METHOD|URI|SCHEME)|CONTENT_(TYPE|LENGTH)|DOCUMENT_(URI|ROOT)"
    r"|SERVER_(PROTOCOL|SOFTWARE|ADDR|PORT|NAME)|HTTPS|PATH_(INFO|TRANSLATED)|GATEWAY_INTERFACE"
    r"|REMOTE_(ADDR|PORT|USER)|REDIRECT_STATUS|HTTP_(PROXY|HOST|AUTHORIZATION)"
)


class Directory(NamedTuple):
    """A directory, and the plugins that turn a request's path into the path within it."""

    directory: str
    rewrites: list[Table]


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
        return Directory(os.path.normpath(path), [])
    if prefix.endswith("/") and not path.endswith("/") and modifier != "=":
        raise UntranslatableError(
            directive, "it lacks the location's final slash, so nginx serves other files"
        )
    if modifier == "=" or (os.path.splitext(prefix)[1] and not path.endswith("/")):
        directory, name = os.path.split(path)
        return Directory(directory, [] if prefix == f"/{name}" else [replace_prefix(prefix, f"/{name}")])
    strip = [{"use": "rewrite", "strip_prefix": prefix.rstrip("/")}] if prefix != "/" else []
    return Directory(os.path.normpath(path), strip)


def _mount_of_expression(state: Processing, alias: Directive) -> Directory:
    """Within a regular expression, `alias` names the whole file."""
    value = state.variables.value(alias.args[0])
    directory, _, start = leading_text(value).rpartition("/")
    if not directory.startswith("/") or Variable("request_uri") in value:
        raise UntranslatableError(alias, "its directory depends on the request")
    path = keeping_query(join((f"/{start}", *value[1:])))
    return Directory(directory, [rewrite_plugin(alias, path, state.variables, len(state.changes))])


def translate_fastcgi(
    rules: ServerRules, state: Processing, directive: Directive, handling: Handling
) -> None:
    """Add the upstream and the scripts of `fastcgi_pass` to `handling`."""
    address = state.variables.text(directive, directive.args[0])
    handling.pool = translate_pool(address, rules.context.upstreams.get(address.lower()), rules.report)
    handling.pool.settings["protocol"] = "fastcgi"
    mount = find_mount(rules, state)
    parameters = {each.args[0]: each for each in rules.report.take(state.scope, "fastcgi_param")}
    root, script = _script_filename(state, parameters.get("SCRIPT_FILENAME"), mount, directive)
    fastcgi: Table = {"root": root, "scripts": ["/"], "env": _environment(rules, state, parameters)}
    settings: Table = {"fallback": False, "fastcgi": fastcgi}
    paths = state.variables.paths
    if script:
        settings["fallback"], fastcgi["scripts"] = script, [f"={script}"]
    elif mount and mount.rewrites and mount.directory == root:
        handling.rewrites += mount.rewrites
        rules.report.changed(directive, "scripts do not see the prefix of the alias in their paths")
    elif state.only_scripts:
        fastcgi["scripts"] = ["~" + state.only_scripts]
    elif paths.kind is PathKind.EXACT and paths.text.endswith(".php"):
        fastcgi["scripts"] = [f"={paths.text}"]
    # With `files`, Accord checks that a script exists, but would also publish the other files.
    is_checked = state.if_missing is not None or bool(state.location.find("try_files"))
    if is_checked and mount and not script:
        if not _matches_only_scripts(state.location):
            raise UntranslatableError(
                directive, "a check for files is translated only in a location for .php files"
            )
        settings = {"files": mount.directory, **settings}
        fastcgi["root"] = None if root == mount.directory else root
    handling.settings |= settings


def _matches_only_scripts(location: Directive) -> bool:
    modifier, text = split_location(location)
    required = _OTHER_CHOICE.sub("", _SCRIPT_EXTENSIONS.sub(".php", text))
    is_optional = "|" in required or re.search(r"php\)*[?*{]", required) is not None
    return modifier in ("=", "~", "~*") and ".php" in required and not is_optional


def _script_filename(
    state: Processing, parameter: Directive | None, mount: Directory | None, directive: Directive
) -> tuple[str, str]:
    """Return the directory in which scripts run, and the script if it is the same for all requests."""
    if parameter is None:
        raise UntranslatableError(directive, "without SCRIPT_FILENAME, it is unknown which scripts may run")
    value = state.variables.value(parameter.args[1])
    text = "".join(f"${each.name}" if isinstance(each, Variable) else str(each) for each in value)
    parts = _SCRIPT_FILENAME.fullmatch(
        text.replace("$request_filename", "$document_root$fastcgi_script_name")
    )
    if parts is None:
        raise UntranslatableError(parameter, "this form of SCRIPT_FILENAME has no translation")
    script = "" if parts[2].startswith("$") else parts[2]
    if not parts[1].startswith("$"):
        return os.path.normpath(parts[1]), script
    if mount is None:
        raise UntranslatableError(directive, "it has no root, so the directory of the scripts is unknown")
    return mount.directory, script


def _environment(rules: ServerRules, state: Processing, parameters: dict[str, Directive]) -> dict[str, str]:
    environment: dict[str, str] = {}
    for name, parameter in parameters.items():
        text = literal(state.variables.loose_value(parameter.args[1]))
        if _CGI_VARIABLES.fullmatch(name):
            if text and name in ("HTTPS", "SCRIPT_NAME", "SERVER_PORT", "REMOTE_USER"):
                rules.report.changed(parameter, "Accord sets this variable itself")
        elif text is not None:
            environment[name] = text
        elif name.startswith("HTTP_") and parameter.args[1].lower() != f"${name.lower()}":
            raise UntranslatableError(parameter, "without this value, a client could forge the variable")
        else:
            rules.report.lost(parameter, "fastcgi.env has only fixed values")
    return environment
