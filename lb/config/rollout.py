"""
A config that was rolled out to the whole group, as each instance keeps it in its data_dir.

It is the text as it was offered, with `${VAR}` and file names as written: what they mean is for
each instance to say. One line before it, a comment, tells which rollout it is. It takes the place
of all that the instance's own file says but for the sections in `OWN`.
"""

from __future__ import annotations

import glob
import json
import os
import re
import tomllib
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any

from lb.config.positions import ScanError, scan

KEPT_FILE = "rollout.toml"
OFFERED_FILE = "rollout-offered.toml"  # While it is voted on.
OWN = ("node", "cluster", "admin", "kubernetes", "log", "access_log")  # What is never shared.
DIGEST_LENGTH = 16
HEAD = "# Rolled out by `lb rollout`, which replaces this file: "

_LETTER = re.compile(r"[^\n]")
_BEGINS_WITH_TABLE = re.compile(r"(?:[ \t\n]|#[^\n]*)*(?:\[|\Z)")


@dataclass(frozen=True, slots=True)
class Rolled:
    """
    A rollout's text. `instead_of` names what the instance's own file said when this replaced it.
    """

    id: int
    name: str
    text: str
    instead_of: str = ""

    def to_bytes(self) -> bytes:
        """Return the file that keeps it."""
        what = {"rollout": self.id, "name": self.name, "instead_of": self.instead_of}
        return f"{HEAD}{json.dumps(what)}\n{self.text}".encode()

    @classmethod
    def from_bytes(cls, content: bytes) -> Rolled:
        """Read it back; ValueError if somebody else wrote it."""
        head, _, text = content.decode().partition("\n")
        if not head.startswith(HEAD):
            raise ValueError("its first line is not a rollout header")
        what = json.loads(head.removeprefix(HEAD))
        try:
            return cls(int(what["rollout"]), str(what["name"]), text, str(what["instead_of"]))
        except (KeyError, TypeError) as error:
            raise ValueError(f"its rollout header has no {error} field") from None


@dataclass(frozen=True, slots=True)
class InPlace:
    """
    Which rollout a config was read with.

    `instead_of` names what the own file says now. `strays`: it has changed since the rollout, in
    what that replaced, and does not say what was rolled out either. `differs`: it does not say so,
    changed or not.
    """

    id: int
    name: str
    instead_of: str
    strays: bool = False
    differs: bool = False


def kept_in(data_dir: str) -> Rolled | None:
    """Return what was rolled out to this instance. One that can't be read counts as none."""
    return read(Path(data_dir) / KEPT_FILE)


def read(path: Path) -> Rolled | None:
    """Read one such file."""
    try:
        return Rolled.from_bytes(path.read_bytes())
    except (OSError, ValueError):
        return None


def digest_of(tree: Mapping[str, Any]) -> str:
    """Name what a file says beside what is the instance's own."""
    shared = {key: value for key, value in tree.items() if key not in OWN}
    text = json.dumps(shared, sort_keys=True, default=str)
    return sha256(text.encode(errors="backslashreplace")).hexdigest()[:DIGEST_LENGTH]


def joined(path: str, within: tuple[str, ...] = ()) -> str:
    """
    Read a config file, and what it includes, as one text: a rollout is one. OSError, ValueError.

    What is no TOML stays as it is, for whoever judges it.
    """
    text = Path(path).read_text(encoding="utf-8").replace("\r\n", "\n")
    try:
        include = tomllib.loads(text).get("include", [])
        rest, _ = without(text, ("include",))
    except (ValueError, ScanError, RecursionError):
        return text
    patterns = include if isinstance(include, list) else [include]
    if not all(isinstance(pattern, str) for pattern in patterns):
        return text
    folder, real = os.path.dirname(path), os.path.realpath(path)
    if real in within:
        raise ValueError(f"{path} includes itself")
    for pattern in patterns:
        names = [pattern]
        if glob.has_magic(pattern):
            names = sorted(glob.glob(pattern, root_dir=folder or "."))
        for name in names:
            more = joined(os.path.join(folder, name), (*within, real))
            if not _BEGINS_WITH_TABLE.match(more):
                raise ValueError(f"{name} has keys before its first [table]: move them to {path}")
            rest += f"\n# From {name}\n{more}"
    return rest


def without_own(text: str) -> tuple[str, list[str]]:
    """Blank out what a TOML text says of the instance that it comes from; return whose it was."""
    return without(text, OWN)


def without(text: str, keys: Collection[str]) -> tuple[str, list[str]]:
    """
    Blank out all below some top keys of a TOML text; return which were there.

    Lines stay where they are, so that errors name the right ones.
    """
    statements = scan(text).statements
    if not statements:
        return text, []
    ends = [start for _, start in statements[1:]] + [len(text)]
    pieces = [text[: statements[0][1]]]
    found: dict[str, None] = {}
    for (key, start), end in zip(statements, ends, strict=True):
        piece = text[start:end]
        if key in keys:
            found[str(key)] = None
            piece = _LETTER.sub("", piece)
        pieces.append(piece)
    return "".join(pieces), list(found)
