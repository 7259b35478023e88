"""Translates `fastcgi_pass`: the upstream, and the scripts that may run."""

import os
import re
from dataclasses import replace
from typing import Final

from lb.nginx_import.semantics.expressions import top_level_choices
from lb.nginx_import.semantics.locations import PathKind, split_location
from lb.nginx_import.semantics.processing import Processing, ServerRules
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.semantics.values import Variable, split_query
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.directories import Directory, find_mount
from lb.nginx_import.translation.fallbacks import file_search
from lb.nginx_import.translation.forwarding import Forwarding
from lb.nginx_import.translation.plans import Files, Plan, Scripts
from lb.nginx_import.translation.pools import translate_pool
from lb.nginx_import.translation.script_variables import script_environment

_SCRIPT_FILENAME: Final = re.compile(
    r"(\$document_root|\$realpath_root|/[^$]*?)/?(\$fastcgi_script_name|/[^/$]+)"
)
_SCRIPT_EXTENSIONS: Final = re.compile(r"\.\((?:\?:)?(?:(?:php[0-9]?|phtml|phar)\|?)+\)")
_OTHER_CHOICE: Final = re.compile(r"\((?:(?!php)[^()|])*\|(?:(?!php)[^()])*\)")


def translate_fastcgi(rules: ServerRules, state: Processing, directive: Directive, plan: Plan) -> Plan:
    """Return `plan` with the upstream and the scripts of `fastcgi_pass`."""
    search = file_search(rules, state)
    paths = state.variables.paths
    if search.fallback and paths.text != search.fallback:
        rules.report.changed(search.directive, "a missing script gets 404")
    plan = _with_scripts(rules, state, directive, plan)
    if not state.changes:
        return plan
    keeps_query = all(split_query(each.target)[1] == (Variable("args"),) for each in state.changes)
    is_one_script = paths.kind is PathKind.EXACT and paths.text.endswith(".php")
    if keeps_query and is_one_script and len(plan.rewrites) == len(state.changes):
        # As a fallback, the script sees the client's path in REQUEST_URI.
        return replace(plan, rewrites=(), files=None, fallback=plan.fallback or paths.text)
    rules.report.changed(state.changes[0].directive, "the script sees the new path in REQUEST_URI")
    return plan


def _with_scripts(rules: ServerRules, state: Processing, directive: Directive, plan: Plan) -> Plan:
    address = state.variables.text(directive, directive.args[0])
    pool = translate_pool(address, rules.context.upstreams.get(address.lower()), rules.report)
    pool.settings["protocol"] = "fastcgi"
    mount = find_mount(rules, state)
    parameters = {each.args[0]: each for each in rules.report.take(state.scope, "fastcgi_param")}
    root, script = _script_filename(state, parameters.get("SCRIPT_FILENAME"), mount, directive)
    if mount and not mount.rewrites and not script:
        script = _checked_index(state, parameters["SCRIPT_FILENAME"])
    paths, pattern = state.variables.paths, "/"
    if script:
        pattern = f"={script}"
    elif mount and mount.rewrites and mount.directory == root:
        plan = replace(plan, rewrites=(*plan.rewrites, *mount.rewrites))
        rules.report.changed(directive, "scripts do not see the prefix of the alias in their paths")
    elif state.only_scripts:
        pattern = "~" + state.only_scripts
    elif paths.kind is PathKind.EXACT and paths.text.endswith(".php"):
        pattern = f"={paths.text}"
    scripts = Scripts(root, (pattern,), script_environment(state, parameters, root, rules.report))
    backend = Forwarding(state.scope, directive, rules.report).backend(pool)._replace(scripts=scripts)
    files = None if script else _checked_files(state, directive, mount)
    return replace(plan, backend=backend, files=files, fallback=script)


def _checked_index(state: Processing, filename: Directive) -> str:
    """Return the script of a location for one directory, if it looks for and runs only `fastcgi_index`."""
    paths, tries = state.variables.paths, state.location.first("try_files")
    is_directory = paths.kind is PathKind.EXACT and paths.text.endswith("/") and "." not in paths.text
    if not is_directory or tries is None or tries.args != ("$fastcgi_script_name", "=404"):
        return ""
    has_index = any(each.args == ("index.php",) for each in state.scope.inherited("fastcgi_index"))
    runs_index = has_index and filename.args[1].endswith("$fastcgi_script_name") and not state.if_missing
    return paths.text + "index.php" if runs_index else ""


def _checked_files(state: Processing, directive: Directive, mount: Directory | None) -> Files | None:
    """With `files`, Accord checks that a script exists, but would also publish the other files."""
    if mount is None or (state.if_missing is None and not state.location.find("try_files")):
        return None
    if not _matches_only_scripts(state.location):
        raise UntranslatableError(
            directive, "a check for files is translated only in a location for .php files"
        )
    return Files(mount.directory, "", {})


def _matches_only_scripts(location: Directive) -> bool:
    modifier, text = split_location(location)
    choices = top_level_choices(text) if modifier.startswith("~") else [text]
    return modifier in ("=", "~", "~*") and all(map(_requires_php, choices))


def _requires_php(text: str) -> bool:
    required = _OTHER_CHOICE.sub("", _SCRIPT_EXTENSIONS.sub(".php", text))
    is_optional = "|" in required or re.search(r"php\)*[?*{]", required) is not None
    return ".php" in required and not is_optional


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
