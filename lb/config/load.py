"""Loads a config file: reads, validates and completes it, or reports all of its errors."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from operator import eq
from typing import Any

from lb.config.certificates import check_certificates
from lb.config.cross_checks import warnings
from lb.config.diagnostics import ConfigErrors, Problem
from lb.config.error_pages import read_pages
from lb.config.find import find_config, state_directory
from lb.config.plugins import judge_plugins
from lb.config.rollout import InPlace, Rolled, digest_of
from lb.config.schema import Config, Node
from lb.config.secret_files import read_secrets
from lb.config.sources import ConfigFiles, Draft
from lb.config.static_files import unreadable, with_private
from lb.config.validate import errors_of, files_in, judge, leaks, secrets_in

__all__ = ["ConfigErrors", "Loaded", "Problem", "find_config", "load"]


@dataclass(frozen=True, slots=True)
class Loaded:
    """
    A valid, complete config.

    `files` lists the absolute paths that were read, and `digest` covers their contents. `warnings`
    describe settings that are valid but probably unintended. `rollout` is set if a rollout replaces
    the shared sections of the files.
    """

    config: Config
    files: tuple[str, ...]
    digest: str
    warnings: tuple[str, ...] = ()
    rollout: InPlace | None = None


def load(
    path: str,
    environ: Mapping[str, str],
    patience: float = 0.0,
    rolled_out: Callable[[str], Rolled | None] = lambda _: None,
    *,
    at_start: bool = False,
    draft: Draft | None = None,
) -> Loaded:
    """
    Read, validate and complete a config.

    Args:
        path: The main config file.
        environ: The environment variables.
        patience: Seconds to keep rereading a mismatched certificate and key, which may be in the
            middle of being replaced.
        rolled_out: Given the data directory, returns the rollout to apply, if any.
        at_start: Report unusable certificates as warnings; see `check_certificates`.
        draft: A candidate file to validate as part of the config.

    Raises:
        ConfigErrors: The config is invalid. The exception lists the errors.
    """
    files = ConfigFiles(environ, draft)
    files.read(path)
    if not files.tree and files.problems:
        raise ConfigErrors(files.problems)
    folder = os.path.dirname(os.path.abspath(path))
    data_dir = _data_dir(files.tree, folder, environ)
    rolled = rolled_out(data_dir)
    own = frozenset(secrets_in(files.tree) if rolled else ())
    replaced = tuple(files_in(files.tree, folder)) if rolled else ()
    rollout = _replace_shared(files, rolled)
    config = _with_data_dir(judge(files, folder), data_dir)
    secrets = read_secrets(config, files.tree)
    findings, more = check_certificates(secrets.config, files.tree, patience, at_start=at_start)
    pages = read_pages(secrets.config, rolled_out=rollout is not None)
    varied = files.rolled_variables if rollout else None
    plugins = judge_plugins(pages.config, files.tree, varied)
    files.problems += plugins.problems
    findings += [*secrets.findings, *pages.findings, *plugins.findings, *leaks(files, own)]
    if findings or files.problems:
        raise errors_of(files, findings)
    for source in (*pages.files.values(), *plugins.sources):
        files.add_to_digest(source)
    digest = files.digest
    if secrets.texts:
        for text in secrets.texts:
            files.add_to_digest(text.encode())
        digest += f".{files.digest}"
    told = (
        *files.warnings,
        *warnings(config),
        *secrets.warnings,
        *more,
        *plugins.warnings,
        *unreadable(config),
    )
    if not at_start:  # At startup, the log writer reports this itself.
        told += tuple(_nowhere(config))
    keys = (os.path.join(state_directory(environ), each) for each in ("acme/", "self-signed/"))
    named = (*files.names, *files.patterns, *plugins.files, *files_in(files.tree, folder))
    served = with_private(plugins.config, (*named, *replaced, *keys), rolled_out=bool(rollout))
    names = (*files.names, *pages.files, *plugins.files)
    return Loaded(served, names, digest, told, rollout)


def is_same(digest: str, other: str) -> bool:
    """
    Whether two digests describe the same files.

    A digest from before an upgrade may lack the part for secrets, which 1.0.0rc1 did not have.
    """
    return all(map(eq, digest.split("."), other.split(".")))


def _nowhere(config: Config) -> Iterator[str]:
    """Warn about log files whose directory does not exist."""
    for key, output in (("log", config.log.output), ("access_log", config.access_log.output)):
        folder = os.path.dirname(output)
        if folder and not os.path.isdir(folder):
            yield f"{key}.output: directory {folder} does not exist, so the log cannot be written"


def says_instead(path: str, environ: Mapping[str, str]) -> str:
    """Return the digest of the sections that a rollout would replace; see `rollout.digest_of`."""
    files = ConfigFiles(environ)
    files.read(path)
    return digest_of(files.tree)


def _replace_shared(files: ConfigFiles, rolled: Rolled | None) -> InPlace | None:
    if rolled is None:
        return None
    says = digest_of(files.tree)
    files.replace_shared(rolled)
    differs = says != files.rolled_out
    strays = differs and rolled.instead_of not in ("", says)
    return InPlace(rolled.id, rolled.name, says, strays, differs)


def _data_dir(tree: Mapping[str, Any], folder: str, environ: Mapping[str, str]) -> str:
    """Return the data directory from a tree that has not been validated yet."""
    node = tree.get("node")
    data_dir = node.get("data_dir") if isinstance(node, dict) else None
    if not isinstance(data_dir, str):
        # systemd may list several directories, separated by colons. Use the first.
        data_dir = environ.get("STATE_DIRECTORY", "").split(":", maxsplit=1)[0]
    return os.path.join(folder, data_dir or Node.model_fields["data_dir"].default)


def _with_data_dir(config: Config, data_dir: str) -> Config:
    """Set the data directory, and the directory for ACME certificates within it."""
    kept = {"folder": os.path.join(data_dir, "acme")}
    listeners = {}
    for name, listener in config.listener.items():
        pairs = [pair.model_copy(update=kept) if pair.acme else pair for pair in listener.tls]
        listeners[name] = listener.model_copy(update={"tls": pairs})
    node = config.node.model_copy(update={"data_dir": data_dir})
    return config.model_copy(update={"node": node, "listener": listeners})
