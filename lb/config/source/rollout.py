"""
A config that was rolled out to the cluster, as each instance stores it in its data directory.

The text is stored as submitted, because each instance resolves `${VAR}` and file names itself. A
leading comment line identifies the rollout. A rollout replaces everything in the instance's own
config file except the sections in `LOCAL_SECTIONS`.
"""

import glob
import json
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any

import tomli

from lb.config.source.diagnostics import ConfigErrors, Problem
from lb.config.source.toml_positions import ScanError, scan_positions
from lb.config.values.value_errors import quote_value
from lb.support.error_text import did_you_mean
from lb.support.fast_dataclass import dataclass
from lb.support.text_files import NOT_UTF8, decode_text

ROLLOUT_FILE = "rollout.toml"
CANDIDATE_FILE = "rollout-candidate.toml"  # the candidate during the vote
# The instance-local sections. `acme_dns` can run a program, and says where the DNS credentials are sent.
LOCAL_SECTIONS = ("instance", "cluster", "admin", "kubernetes", "acme_dns", "notify", "log", "access_log")
# The only top-level keys that a rollout may have. A new section is refused until it is listed here.
SHARED_SECTIONS = (
    "serial",
    "zones",
    "acme",
    "plugins",
    "cache",
    "site",
    "site_defaults",
    "listener",
    "route",
    "upstream",
    "upstream_defaults",
)
DIGEST_LENGTH = 16
HEADER_PREFIX = "# Rolled out by `lb rollout`, which replaces this file: "

INCLUDED_PREFIX = "# Included file: "  # Precedes the text of each included file in a rollout.

_INCLUDED = re.compile(rf"^{INCLUDED_PREFIX}(.+)$", re.MULTILINE)
_OTHER_LINES = re.compile(rf"^(?!{INCLUDED_PREFIX}).+$", re.MULTILINE)
_TOML_ERROR_LINE = re.compile(r"(?<=\(at line )\d+(?=, column \d+\)$)")
_BEGINS_WITH_TABLE = re.compile(r"(?:[ \t\n]|#[^\n]*)*(?:\[|\Z)")


@dataclass(frozen=True, slots=True)
class StoredRollout:
    """
    A rollout's text. `replaced_digest` is the `shared_sections_digest` of the local config that it replaced.
    """

    id: int
    name: str
    text: str
    replaced_digest: str = ""

    def to_bytes(self) -> bytes:
        """Serialise to the content of the rollout file."""
        header = {"rollout": self.id, "name": self.name, "replaced_digest": self.replaced_digest}
        return f"{HEADER_PREFIX}{json.dumps(header)}\n{self.text}".encode()

    @classmethod
    def from_bytes(cls, content: bytes) -> StoredRollout:
        """Parse a rollout file. Raises ValueError if it has no valid header."""
        head, _, text = decode_text(content).partition("\n")
        if not head.startswith(HEADER_PREFIX):
            raise ValueError("the saved config does not start with the header that `lb rollout apply` adds")
        header = json.loads(head.removeprefix(HEADER_PREFIX))
        try:
            # Format 1 had another name. The config is loaded before the data_dir is converted.
            digest = header["instead_of"] if "instead_of" in header else header["replaced_digest"]
            return cls(int(header["rollout"]), str(header["name"]), text, str(digest))
        except (KeyError, TypeError) as error:
            raise ValueError(f"the header of the saved rollout config has no {error} field") from None


RolloutSource = Callable[[str], StoredRollout | None]  # Given the data directory, returns its rollout.


@dataclass(frozen=True, slots=True)
class AppliedRollout:
    """
    The rollout that a config was loaded with, and how the local config file relates to it.

    `local_digest` is the current `shared_sections_digest` of the local file. `differs` means that its
    shared sections differ from the rollout. `edited_since` means that they differ and were also edited
    after the rollout.
    """

    id: int
    name: str
    local_digest: str
    edited_since: bool = False
    differs: bool = False


def read_stored_rollout(data_dir: str) -> StoredRollout | None:
    """Return this instance's stored rollout, or None. See `read_rollout_file`."""
    return read_rollout_file(Path(data_dir) / ROLLOUT_FILE)


def read_rollout_file(path: Path) -> StoredRollout | None:
    """
    Read a rollout file, or return None if it is missing.

    Raises:
        ConfigErrors: The file is unreadable or damaged. Ignoring it would drop the rollout's protection.
    """
    try:
        return StoredRollout.from_bytes(path.read_bytes())
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, ValueError) as error:
        message = f"cannot read the rolled-out config: {error}"
        hint = (
            "restore it, or copy it from another instance; if you delete it, a start serves the local config"
            " file until the instance has applied the active rollout again"
        )
        raise ConfigErrors([Problem(str(path), 0, 0, message, hint=hint)]) from None


def shared_sections_digest(tree: Mapping[str, Any]) -> str:
    """Return a digest of the shared sections, which are all except those in `LOCAL_SECTIONS`."""
    shared = {key: value for key, value in tree.items() if key not in LOCAL_SECTIONS}
    text = json.dumps(shared, sort_keys=True, default=str)
    return sha256(text.encode(errors="backslashreplace")).hexdigest()[:DIGEST_LENGTH]


def find_forbidden_sections(keys: Iterable[str]) -> Iterator[tuple[str, str, str]]:
    """Yield (key, message, hint) for each top-level key that a rollout must not have."""
    for key in keys:
        if key == "include":
            yield (
                key,
                "a rollout must be a single file and cannot use include",
                "copy the included files into it",
            )
        elif key in LOCAL_SECTIONS:
            yield key, f"a rollout must not set [{key}]", "put it in each local config file"
        elif key not in SHARED_SECTIONS:
            hint = did_you_mean(key, [*SHARED_SECTIONS, *LOCAL_SECTIONS]) or "remove it"
            yield key, f"unknown key {quote_value(key)} in the config file", hint


def inline_includes(path: str, ancestors: tuple[str, ...] = (), top: str = "") -> str:
    """
    Read a config file with its includes inlined, because a rollout is a single text.

    `ancestors` are the files that include this one, and `top` is the directory of the first of them.
    Invalid TOML is returned unchanged, for validation to report. Raises OSError or ValueError.
    """
    try:
        text = decode_text(Path(path).read_bytes()).replace("\r\n", "\n")
    except UnicodeDecodeError:
        raise ValueError(f"{path}: {NOT_UTF8}") from None
    try:
        include = tomli.loads(text).get("include", [])
        rest, _ = strip_sections(text, ("include",))
    except ValueError, ScanError, RecursionError:
        return text
    patterns = include if isinstance(include, list) else [include]
    if not all(isinstance(pattern, str) for pattern in patterns):
        return text
    directory, real = os.path.dirname(path), os.path.realpath(path)
    top = top or directory or "."
    if real in ancestors:
        raise ValueError(f"{path} includes itself")
    for pattern in patterns:
        names = [pattern]
        if glob.has_magic(pattern):
            names = sorted(glob.glob(pattern, root_dir=directory or "."))
        for name in names:
            included = inline_includes(os.path.join(directory, name), (*ancestors, real), top)
            if not _BEGINS_WITH_TABLE.match(included):
                raise ValueError(f"{name} has keys before its first [table]: move them to {path}")
            shown = os.path.relpath(os.path.join(directory, name), top)
            rest += f"\n{INCLUDED_PREFIX}{shown}\n{included}"
    return rest


def is_partial_config(path: str, main: str) -> bool:
    """
    Whether the config file `main` includes `path`, and has further settings that a rollout replaces.

    The result is false if either file is unreadable or invalid.
    """
    try:
        whole = inline_includes(main)
        included = (os.path.join(os.path.dirname(main), each[1]) for each in _INCLUDED.finditer(whole))
        if os.path.realpath(path) not in map(os.path.realpath, included):
            return False
        shared = [tomli.loads(strip_local_sections(text)[0]) for text in (whole, inline_includes(path))]
    except OSError, ValueError, ScanError, RecursionError:
        return False
    return shared[0] != shared[1]


def original_line(text: str, name: str, line: int) -> tuple[str, int]:
    """Given a line of a text that `inline_includes` made of the file `name`, return its file and line."""
    before = "\n".join(text.split("\n", line - 1)[: line - 1])
    markers = list(_INCLUDED.finditer(before))
    if not markers:
        return name, line
    last = markers[-1]
    return os.path.join(os.path.dirname(name), last[1]), before.count("\n", last.start()) + 1


def describe_toml_error(text: str, name: str, error: Exception) -> str:
    """Describe why a rollout's text is not valid TOML, with the file and line that were written."""
    message = str(error)
    if found := _TOML_ERROR_LINE.search(message):
        name, line = original_line(text, name, int(found[0]))
        message = _TOML_ERROR_LINE.sub(str(line), message)
    return f"{name}: not valid TOML: {message}"


def strip_local_sections(text: str) -> tuple[str, list[str]]:
    """Blank out the instance-local sections; return the text and the sections found."""
    return strip_sections(text, LOCAL_SECTIONS)


def strip_sections(text: str, keys: Collection[str]) -> tuple[str, list[str]]:
    """
    Blank out the top-level `keys` of a TOML text; return the text and the keys found.

    Line numbers and the names of included files are preserved, so that errors point to the right place.
    """
    statements = scan_positions(text).statements
    if not statements:
        return text, []
    ends = [start for _, start in statements[1:]] + [len(text)]
    pieces = [text[: statements[0][1]]]
    found: dict[str, None] = {}
    for (key, start), end in zip(statements, ends, strict=True):
        piece = text[start:end]
        if key in keys:
            found[str(key)] = None
            piece = _OTHER_LINES.sub("", piece)
        pieces.append(piece)
    return "".join(pieces), list(found)
