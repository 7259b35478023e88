"""
Loads a config on a machine that lacks its secrets, such as a CI runner, to compare it with a running one.

Whatever cannot be read here is taken from the running config, so that it does not appear as a difference.
"""

import os
from collections.abc import Collection, Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any, Final

from lb.config.files.error_pages import page_digests, read_error_pages
from lb.config.files.secret_files import read_secrets
from lb.config.load import ConfigErrors, ValidatedFiles, complete_config, read_and_validate
from lb.config.plugins.known_code import find_unknown_code
from lb.config.sections.plugin_sections import iter_plugin_entries
from lb.config.sections.schema import Config
from lb.config.source.environment import VARIABLE_REFERENCE
from lb.config.source.findings import ConfigFinding, errors_in
from lb.config.source.sources import ConfigFiles
from lb.config.source.toml_positions import Path
from lb.config.validation.check_runner import Stage, Subject, run_checks
from lb.config.validation.validate import (
    build_config_errors,
    is_file_setting,
    is_plugin_file_setting,
    is_secret_setting,
    iter_file_settings,
    non_empty_strings,
)
from lb.config.values.redaction import REDACTED
from lb.support.fast_dataclass import dataclass
from lb.support.json_types import JsonDict
from lb.support.secret_names import is_secret_variable, may_be_secret_plugin_key

PLACEHOLDER: Final = "placeholder-for-a-variable-that-is-not-set"


@dataclass(frozen=True, slots=True)
class PartialConfig:
    """
    A config as far as it can be loaded here.

    Attributes:
        config: It may lack secrets and the settings of plugins.
        dump: Its redacted dump, with the running config's values for whatever is missing.
        unreadable_files: The files that the config needs, but that cannot be read here.
        unset_variables: The variables with secrets or file names that are not set here.
        missing_includes: The `include` patterns that match files on the instance, but none here.
        unknown_code: The plugins that were not run, because the instance does not run that code.
        pages: The `page_digests` of the readable error pages, by their file names on the instance.
        tables: The same for the files of `redirect_map`.
    """

    config: Config
    dump: JsonDict
    pages: Mapping[str, str]
    tables: Mapping[str, str]
    unreadable_files: tuple[str, ...] = ()
    unset_variables: tuple[str, ...] = ()
    missing_includes: tuple[str, ...] = ()
    unknown_code: tuple[str, ...] = ()


def load_partially(
    path: str,
    environ: Mapping[str, str],
    running: JsonDict,
    running_files: list[str],
    running_code: Mapping[str, str],
    *,
    is_strict: bool = False,
) -> PartialConfig:
    """
    Load the config at `path`, which is meant to replace a running one.

    Args:
        running: The redacted dump of the running config.
        running_files: The files of the running config, the main one first.
        running_code: The `code_digests` of the running config. No other custom code runs.
        is_strict: This is the instance's own file, so its code runs, and missing files and variables are
            errors.

    Raises:
        ConfigErrors: The config has errors that no missing file or secret explains.
    """
    placeholders = {} if is_strict else _placeholders(path, environ)
    environ = {**environ, **placeholders}
    name = "" if is_strict else running["instance"]["name"]  # This machine need not be a member.
    validated = read_and_validate(path, environ, run_plugins=is_strict, default_name=name)
    config = validated.config
    unknown = [] if is_strict else find_unknown_code(config, running_code)
    unreadable: list[str] = []
    tables: dict[str, str] = {}
    if unknown:
        dump, unreadable, tables = _dump_incomplete(validated, running, unknown)
    else:
        try:
            config = complete_config(validated, environ).config
            dump, tables = config.model_dump(mode="json"), config.plugins.table_files
        except ConfigErrors:
            if is_strict:
                raise
            dump, unreadable, tables = _dump_incomplete(validated, running, ())
            if not unreadable:
                raise
    directories = validated.directory, os.path.dirname(running_files[0])
    pages = page_digests(read_error_pages(config).config)
    missing = [
        pattern
        for pattern in validated.files.patterns
        # A pattern in the file's own directory matches nothing if the edit has deleted the files.
        if not pattern.startswith(validated.directory + "/")
        and any(fnmatchcase(each, pattern) for each in running_files)
        and not any(fnmatchcase(each, pattern) for each in validated.files.names)
    ]
    return PartialConfig(
        config,
        _with_running_values(dump, running, directories, lacks_secrets=bool(unreadable or unknown)),
        {_name_on_instance(file, directories): digest for file, digest in pages.items()},
        {_name_on_instance(file, directories): digest for file, digest in tables.items()},
        tuple(each for each in unreadable if PLACEHOLDER not in each),
        tuple(placeholders),
        tuple(missing),
        tuple(unknown),
    )


def find_secret_values(path: str, environ: Mapping[str, str]) -> list[str]:
    """Return the values of the variables that the config at `path` uses, and whose names suggest a secret."""
    if not any(map(is_secret_variable, environ)):
        return []
    files = ConfigFiles(environ)  # With the real values, because they can decide which files are included.
    files.read(path)
    return find_secret_values_in(files.tree | {"include": [*files.names, *files.patterns]}, environ)


def find_secret_values_in(tree: JsonDict, environ: Mapping[str, str]) -> list[str]:
    """Do the same for expanded settings, such as a dump, in which a value may have been normalised."""
    secrets = {value.strip() for name, value in environ.items() if is_secret_variable(name)} - {""}
    settings = [(key_path, text.lower()) for key_path, text in non_empty_strings(tree)]

    def is_used(secret: str) -> bool:
        written, as_path = secret.lower(), os.path.normpath(secret.lower())
        uses = (key_path for key_path, text in settings if written in text or as_path in text)
        # The name of a file is no secret, but a secret in Base64 can start with a slash too.
        return any(not (secret.startswith("/") and _names_file(key_path)) for key_path in uses)

    return list(filter(is_used, secrets))


def _placeholders(path: str, environ: Mapping[str, str]) -> dict[str, str]:
    """
    Return values for the unset variables that hold secrets or file names, which do not affect routing.

    CI systems pass a secret that a job may not read as an empty variable. Such a variable counts as unset,
    unless other settings use it too.
    """
    files = ConfigFiles({name: value for name, value in environ.items() if value})
    files.read(path)
    values: dict[str, str] = {}
    in_other_settings: set[str] = set()
    for key_path, text in non_empty_strings(files.tree) if files.unresolved else ():
        names = [each[2:-1] for each in VARIABLE_REFERENCE.findall(text)]
        if is_secret_setting(key_path) or _names_file(key_path) or _may_be_plugin_secret(key_path):
            for name in names:
                if not environ.get(name):
                    is_url = key_path == ("notify", "url") and text.startswith(f"${{{name}}}")
                    prefix = "https://example.invalid/" if is_url else ""
                    values.setdefault(name, f"{prefix}{PLACEHOLDER}{len(values):06}")
        else:
            in_other_settings.update(names)
    return {
        name: each for name, each in values.items() if name not in environ or name not in in_other_settings
    }


def _names_file(path: Path) -> bool:
    return is_file_setting(path) or is_plugin_file_setting(path, served=True)


def _may_be_plugin_secret(path: Path) -> bool:
    # Only a plugin's code declares its secrets, and that is loaded after the variables are expanded.
    settings = path[path.index("plugins") + 1 :] if "plugins" in path else ()
    return any(may_be_secret_plugin_key(each) for each in settings if isinstance(each, str))


def _dump_incomplete(
    validated: ValidatedFiles, running: JsonDict, unknown_code: Collection[str]
) -> tuple[JsonDict, list[str], dict[str, str]]:
    """Return the dump of a config that cannot be completed, its unreadable files and its `table_files`."""
    config, files = validated.config, validated.files
    plugins = validated.validate_plugins(config, unknown_code)
    findings = [
        *read_secrets(config, files.tree).findings,
        *read_error_pages(config).findings,
        *errors_in(run_checks(validated.checks, Stage.FILES_READ, Subject(plugins.config, files))),
    ]
    unreadable = dict(_unreadable_files(validated))
    needed = [file for path, file in unreadable.items() if path[:2] == ("plugins", "dirs")]
    if not needed:  # Otherwise it is not known which plugins exist.
        if plugins.problems:
            raise ConfigErrors(map(files.redact_variables, plugins.problems))
        findings += plugins.findings
    errors: list[ConfigFinding] = []
    by_owner: dict[Path, list[str]] = {}
    # A finding has the path of a value as written, or as validated, which includes shared defaults.
    as_validated = (each for each in iter_file_settings(config, ()) if each[1] in unreadable.values())
    for path, file in (*unreadable.items(), *as_validated):
        by_owner.setdefault(_owner_of(path), []).append(file)
    for finding in findings:
        causes = by_owner.get(_owner_of(finding.path), [])
        needed += causes
        if not causes:
            errors.append(finding)
    if errors:
        files.problems = []
        raise build_config_errors(files, errors)
    dump = config.model_dump(mode="json")
    for path, entry in iter_plugin_entries(config.plugins, config.listener, config.route):
        if path in plugins.entries:
            value = plugins.entries[path].model_dump(mode="json")
        else:  # Its settings are not validated, so they may hold secrets that are not redacted.
            value = _value_at(running, path)
            value = value if value and value["use"] == entry.use else {"use": entry.use}
        _value_at(dump, path[:-1])[path[-1]] = value
    return dump, list(dict.fromkeys(needed)), plugins.redirects.files


def _unreadable_files(validated: ValidatedFiles) -> Iterator[tuple[Path, str]]:
    for path, value in non_empty_strings(validated.files.tree):
        if _names_file(path):
            file = os.path.normpath(os.path.join(validated.directory, value))
            if not os.access(file, os.R_OK):
                yield path, file


def _owner_of(path: Path) -> Path:
    """Return the path of a setting, or of the list entry that has it, such as a plugin or a certificate."""
    is_global = path[:2] == ("plugins", "use")
    depth = 2 if is_global else 3
    if (is_global or path[2:3] == ("plugins",)) and len(path) > depth and isinstance(path[depth], str):
        return (*path[:depth], 0)  # A single entry may be written in place of a list.
    return next((path[: index + 1] for index, part in enumerate(path) if isinstance(part, int)), path)


def _value_at(tree: Any, path: Path) -> Any:
    for part in path:
        if isinstance(tree, list):
            tree = dict(enumerate(tree))
        tree = tree.get(part) if isinstance(tree, dict) else None
    return tree


def _name_on_instance(file: str, directories: tuple[str, str]) -> str:
    here, there = directories
    return f"{file}/".replace(f"{here}/", f"{there}/", 1).removesuffix("/")


def _with_running_values(
    value: Any, running: Any, directories: tuple[str, str], *, lacks_secrets: bool
) -> Any:
    """
    Replace the parts of a dump that differ from the `running` one only because it was made on this machine.

    `directories` has those of the config file here and on the instance, to which relative paths refer.
    """

    def merge(own: Any, other: Any) -> Any:
        if isinstance(own, dict) and isinstance(other, dict):
            secrets = {key: each for key, each in other.items() if lacks_secrets and each == REDACTED}
            return secrets | {key: merge(each, other.get(key)) for key, each in own.items()}
        if isinstance(own, list) and isinstance(other, list) and own:
            return [
                merge(each, other[index] if index < len(other) else None) for index, each in enumerate(own)
            ]
        if lacks_secrets and not own and other == REDACTED:
            return other
        if isinstance(own, str) and isinstance(other, str):
            return other if _name_on_instance(own, directories) == other or PLACEHOLDER in own else own
        return own

    return merge(value, running)
