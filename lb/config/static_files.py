"""Static file settings of routes, paths that must not be served, and readability warnings."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final

from lb.config.permission_hints import permission_hint
from lb.config.section import setting
from lb.config.value_types import PublicText, Text, ValueType, quote_value, suggestion_hint, value_error
from lb.http.static_paths import is_hidden, is_hidden_site_asset, non_hidden_file_name
from lb.support.safe_open import OUTPUTS, describe_read_error

if TYPE_CHECKING:
    from lb.config.schema import Config, Route

CHECKED_ENTRIES_MAX: Final = 1_000  # directory entries that are checked for readability or for dotfiles
# The keys that have an effect on an internal route, which never handles a client's request.
INTERNAL_KEYS: Final = (
    *("listener", "host", "path", "files", "internal"),
    *("cache_control", "types", "external_symlinks", "allow_dotfiles"),
)

FILES: Final = setting(
    None,
    "Directory to serve static files from. The part of the request path after the route's path is"
    " looked up in it. If the file does not exist and the route has an `upstream`, the request is"
    " forwarded there.",
    "/srv/shop/static",
)
FALLBACK: Final = setting(
    None,
    "Page in `files` to serve, uncached, when a requested page does not exist, as single-page"
    " applications need. A page named `404.html` is sent with status 404.",
    "/index.html",
)
CACHE_CONTROL: Final = setting(
    None, "Cache-Control header to send with static files.", "public, max-age=31536000, immutable"
)
TYPES: Final = setting(
    {}, "Additional MIME types for static files, by file extension.", {"usdz": "model/vnd.usdz+zip"}
)
EXTERNAL_SYMLINKS: Final = setting(False, "Follow symlinks that point outside the `files` directory.", True)
ALLOW_DOTFILES: Final = setting(
    [],
    "Glob patterns for files and directories in `files` that are served although their names start"
    " with a dot. A pattern without a slash matches a name at any depth, and a pattern with a slash"
    " matches a path from the top of `files`. Wildcards never match names such as `.env` and `.git`.",
    [".pnpm-*", "/.vite/manifest.json"],
)
INTERNAL: Final = setting(
    False,
    "Serve `files` only if a backend names one in an X-Accel-Redirect header. Clients that request"
    " this route's path get a 404 response.",
    True,
)
X_ACCEL_REDIRECT: Final = setting(
    [],
    "Internal routes whose files the backends of this route may send with an X-Accel-Redirect header."
    " Without this key, a response with that header becomes a 502 response, unless the client is a"
    " trusted proxy.",
    ["downloads"],
)


@dataclass(frozen=True, slots=True)
class DotfilePattern(Text):
    """A glob pattern for names that start with a dot."""

    description = 'glob pattern, such as ".pnpm-*"'

    def parse(self, value: object) -> str:
        """Accept a pattern that can match a hidden name, and remove any trailing slash."""
        text = Text.parse(self, value).rstrip("/")
        parts = text.removeprefix("/").split("/")
        if "**" in text:
            hint = 'a pattern without a slash, such as ".pnpm-*", matches at any depth'
            raise value_error(f"{quote_value(value)} contains **, which is not supported", hint)
        if any(part in ("", ".", "..") for part in parts):
            hint = 'write a name such as ".pnpm-*", or a path such as "/assets/.pnpm-*"'
            raise value_error(f"{quote_value(value)} has an empty, . or .. segment", hint)
        if not any(part[0] == "." for part in parts):
            hint = 'write the leading dot, as in ".pnpm-*"'
            raise value_error(f"{quote_value(value)} has no name that starts with a dot", hint)
        return text


@dataclass(frozen=True, slots=True)
class HeaderValue(PublicText):
    """An HTTP header value."""

    def parse(self, value: object) -> str:
        """Accept only printable ASCII."""
        text = PublicText().parse(value)
        if not text.isascii():
            raise value_error(f"{quote_value(text)} is not ASCII, which header values must be")
        return text


@dataclass(frozen=True, slots=True)
class FileExtension(ValueType):
    """A file extension."""

    description = 'file extension, such as "pdf"'

    def parse(self, value: object) -> str:
        """Accept an extension with or without its leading dot, and lowercase it."""
        text = self.require_str(value).removeprefix(".").lower()
        if not text or "." in text or "/" in text:
            raise value_error(f"{quote_value(value)} is not a valid file extension")
        return text


@dataclass(frozen=True, slots=True)
class ContentType(HeaderValue):
    """A MIME type."""

    description = 'MIME type, such as "application/pdf"'

    def parse(self, value: object) -> str:
        """Accept `type/subtype` with optional parameters."""
        text = HeaderValue.parse(self, value)
        kind, slash, rest = text.partition("/")
        if not slash or not kind or not rest or " " in text.partition(";")[0].strip():
            raise value_error(
                f"{quote_value(text)} is not a MIME type", suggestion_hint("application/octet-stream")
            )
        return text


def validate_static_files(route: Route) -> None:
    """Reject invalid combinations of a route's static file keys."""
    if route.internal and route.files is not None:
        _validate_internal_route(route)
    if route.x_accel_redirect and route.upstream is None:
        hint = "set it on the route that forwards requests to the application"
        raise value_error("x_accel_redirect has no effect without upstream", hint, at=("x_accel_redirect",))
    if route.files is None:
        for key in ("fallback", "cache_control", "types", "external_symlinks", "allow_dotfiles", "internal"):
            if getattr(route, key):
                raise value_error(f"{key} has no effect without files", "add files", at=(key,))
    elif route.respond is not None:
        raise value_error(
            "a route must not have both files and respond", "remove one of them", at=("respond",)
        )
    elif route.fallback and route.upstream is not None:
        hint = "remove one of them"
        raise value_error(
            "a route must not have both fallback and upstream, because each handles missing files",
            hint,
            at=("fallback",),
        )
    elif route.fallback:
        name = non_hidden_file_name(route.fallback.encode(), "") or ""
        if "." not in name.rpartition("/")[2]:  # A directory cannot be the fallback page.
            message = f"{quote_value(route.fallback)} is not the path of a file with an extension"
            raise value_error(message, suggestion_hint("/index.html"), at=("fallback",))


def _validate_internal_route(route: Route) -> None:
    for key, field in type(route).model_fields.items():
        if key not in INTERNAL_KEYS and getattr(route, key) != field.get_default(call_default_factory=True):
            hint = "remove it, or move it to the route that sets x_accel_redirect"
            raise value_error(f"{key} has no effect on an internal route", hint, at=(key,))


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
    data_dir = config.node.data_dir
    state = (f"{data_dir}/{part}" for part in ("", "acme/", "raft/"))  # Each may be a symlink.
    paths = {*named, *state, *config.node.protected, config.kubernetes.token_file}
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
    return config.model_copy(update={"node": config.node.model_copy(update=update)})


def _realpath(path: str) -> str:
    """Resolve symlinks, and keep a trailing slash."""
    return os.path.realpath(path) + "/" * path.endswith("/")


def unreadable_file_warnings(config: Config) -> Iterator[str]:
    """Warn about `files` directories that are unreadable or have an unreadable entry."""
    for name, route in config.route.items():
        if route.files is None:
            continue
        try:
            with os.scandir(route.files) as entries:
                names = [each.path for each in islice(entries, CHECKED_ENTRIES_MAX) if each.name[0] != "."]
            denied = next((each for each in names if not _can_read(each)), None)
            error: OSError | None = None if denied is None else PermissionError()
        except OSError as caught:
            denied, error = route.files, caught
        if denied is not None and error is not None:
            hint = permission_hint(error, denied)
            yield f"route.{name}.files: {denied}: {describe_read_error(error)}" + (
                f"; {hint}" if hint else ""
            )


def hidden_file_warnings(config: Config) -> Iterator[str]:
    """Warn about each route that hides a script or style sheet because of a dot in its name."""
    for name, route in config.route.items():
        if route.files is None or (route.path and all(path[0] == "=" for path in route.path)):
            continue
        for file in _find_bundler_output_dotfiles(route.files):
            if is_hidden(file, route.allow_dotfiles):
                yield (
                    f"route.{name}.files: {file} is not served, because its name starts with a dot;"
                    " if the site needs it, add a pattern for it to allow_dotfiles"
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
