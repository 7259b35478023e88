"""The paths that routes must not serve, and warnings about the files that they do serve."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from lb.config.files.permission_hints import permission_hint
from lb.config.sections.schema import Config
from lb.http.files.static_paths import is_hidden, is_hidden_site_asset
from lb.support.safe_open import OUTPUTS, describe_read_error

CHECKED_ENTRIES_MAX: Final = 1_000  # directory entries that are checked for readability or for dotfiles


def with_never_served_paths(config: Config, named: Iterable[str], *, rolled_out: bool) -> Config:
    """
    Return the config with the list of paths that no route may serve.

    These are the paths that Accord writes, plus `named`: the config files and the files that they
    name. A directory's path ends with a slash. With `rolled_out`, only world-readable files are
    served.

    Workers resolve these paths again whenever they open a file. The paths as resolved now are
    listed too, so that the files of this release stay private after a symlink swap.
    """
    served = {each.files: os.path.realpath(each.files) for each in config.route.values() if each.files}
    if not served:
        return config
    data_dir = config.instance.data_dir
    state = (f"{data_dir}/{part}" for part in ("", "acme/", "raft/"))  # Each may be a symlink.
    paths = {*named, *state, *config.instance.protected, config.kubernetes.token_file}
    paths.difference_update(OUTPUTS)  # Each process resolves these itself.
    paths |= {_realpath(each) for each in paths}
    # If `current` is served and releases/42/lb.toml is private, so is current/lb.toml.
    paths |= {
        os.path.join(directory, each[len(real) + 1 :])
        for directory, real in served.items()
        if directory != real
        for each in paths
        if each.startswith(real + "/")
    }
    update = {"private": sorted({*paths, *OUTPUTS}), "public_files": rolled_out, "served_directories": served}
    return config.model_copy(update={"instance": config.instance.model_copy(update=update)})


def _realpath(path: str) -> str:
    """Resolve symlinks, and keep a trailing slash."""
    return os.path.realpath(path) + "/" * path.endswith("/")


def unreadable_file_warnings(config: Config) -> Iterator[str]:
    """Warn about `files` directories that are unreadable or have an unreadable entry."""
    for name, route in config.route.items():
        if route.files is None or "files" in route.inherited:
            continue
        try:
            with os.scandir(route.files) as entries:
                names = [each.path for each in islice(entries, CHECKED_ENTRIES_MAX) if each.name[0] != "."]
            denied = next((each for each in names if not _can_read(each)), None)
            error: OSError = PermissionError()
        except OSError as caught:
            denied, error = route.files, caught
        if denied is not None:
            warning = f"{route.key_path(name)}.files: {denied}: {describe_read_error(error)}"
            hint = permission_hint(error, denied)
            yield f"{warning}; {hint}" if hint else warning


def hidden_file_warnings(config: Config) -> Iterator[str]:
    """Warn about each route that hides a script or style sheet because of a dot in its name."""
    for name, route in config.route.items():
        if route.files is None or (route.path and all(path[0] == "=" for path in route.path)):
            continue
        for file in _find_bundler_output_dotfiles(route.files):
            if is_hidden(file, route.allow_dotfiles):
                yield (
                    f"{route.key_path(name)}.files: {file} is not served, because its name starts with a"
                    " dot; if the site needs it, add a pattern for it to allow_dotfiles"
                )
                break


def _find_bundler_output_dotfiles(top: str) -> Iterator[str]:
    """Yield the dotfiles in subdirectories that look like a bundler's output, breadth first."""
    pending, left = deque([""]), CHECKED_ENTRIES_MAX
    while pending and left:
        directory = pending.popleft()
        try:
            with os.scandir(os.path.join(top, directory)) as found:
                entries = [(each.name, each.is_dir(follow_symlinks=False)) for each in islice(found, left)]
        except OSError:  # `unreadable_file_warnings` reports this.
            continue
        left -= len(entries)
        for name, is_directory in entries:
            if name[0] != "." and is_directory:
                pending.append(f"{directory}{name}/")
            elif name[0] == "." and directory and is_hidden_site_asset(name):
                yield directory + name


def _can_read(path: str) -> bool:
    return not os.path.exists(path) or os.access(path, os.R_OK, effective_ids=True)
