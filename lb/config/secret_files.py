"""Reads the secrets that `*_file` keys name into the config."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TypeVar

from pydantic_core import PydanticCustomError

from lb.config.admin import Token
from lb.config.cluster import Group
from lb.config.cross_checks import Finding
from lb.config.permission_hints import cure
from lb.config.schema import Acme, Config
from lb.config.secrets import SHORT, PlainSecret, SharedSecrets, TokenText, read_file, weak
from lb.config.section import Section
from lb.config.toml_positions import Path
from lb.config.value_types import Kind
from lb.support.safe_open import excuse

S = TypeVar("S", bound=Section)


@dataclass(slots=True)
class SecretsRead:
    """The config with its secrets filled in. It is usable only if `findings` is empty."""

    config: Config
    findings: list[Finding] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    texts: list[str] = field(default_factory=list)


def secret_files(config: Config) -> tuple[str, ...]:
    """Return the paths of a config's secret files. A change to one is a config change."""
    group, acme = config.cluster, config.acme
    named = [each.token_file for each in config.admin.tokens]
    named += [acme.secret_file, acme.eab_key_file]
    named += [group.secret_file, group.store_password_file] if group else []
    return tuple(filter(None, named))


def read_secrets(config: Config, tree: Mapping[str, Any]) -> SecretsRead:
    """Read all secret files, whose paths must be absolute. `tree` is the config as written."""
    reading = _Reading(config, tree)
    update: dict[str, Any] = {"admin": reading.admin()}
    if config.acme.secret_file or config.acme.eab_key_file:
        update["acme"] = reading.acme()
    if config.cluster is not None:
        update["cluster"] = reading.group()
    read = config.model_copy(update=update)
    told = reading.odd + list(weak(tree, reading.texts))
    texts = list(reading.texts.values())
    return SecretsRead(read, reading.findings, told if not reading.findings else [], texts)


class _Reading:
    def __init__(self, config: Config, tree: Mapping[str, Any]) -> None:
        self._config = config
        self._tree = tree
        self.findings: list[Finding] = []
        self.odd: list[str] = []
        self.texts: dict[str, str] = {}

    def group(self) -> Group:
        group = self._config.cluster
        assert group is not None
        path: Path = ("cluster",)
        group = self._filled(group, (*path, "secret_file"), SharedSecrets(), "secret")
        return self._filled(group, (*path, "store_password_file"), PlainSecret(), "password")

    def acme(self) -> Acme:
        acme = self._filled(self._config.acme, ("acme", "secret_file"), PlainSecret(), "secret")
        return self._filled(acme, ("acme", "eab_key_file"), PlainSecret(), "key")

    def admin(self) -> Any:
        admin = self._config.admin
        written = self._tree.get("admin", {}).get("tokens")
        seen: dict[str, str] = {}
        tokens = []
        for index, token in enumerate(admin.tokens):
            path: Path = ("admin", "tokens", *([index] if isinstance(written, list) else []))
            read = self._token(token, path)
            if read.token and read.token in seen:
                self._found(path, f'"{token.name}" has the same token as "{seen[read.token]}"')
            seen[read.token] = token.name
            tokens.append(read)
        return admin.model_copy(update={"tokens": tokens})

    def _token(self, token: Token, path: Path) -> Token:
        if token.token_file is None:
            if not token.token:
                hint = f'add token_file = "{token.name}.token"'
                self._found(path, f'token "{token.name}" has neither token nor token_file', hint)
            return token
        what = f"admin.tokens {token.name}"
        return self._filled(token, (*path, "token_file"), TokenText(), "token", what)

    def _filled(self, section: S, path: Path, kind: Kind, noun: str, what: str = "") -> S:
        """Return `section` with KEY read from `KEY_file`, or unchanged if that is unset."""
        key = str(path[-1])
        name, filled = getattr(section, key), key.removesuffix("_file")
        if name is None:
            return section
        if getattr(section, filled):
            self._found(
                path,
                f"the {noun} must be set either inline or in a file, not both",
                "remove one of them",
            )
            return section
        text = self._read(path, name, what or ".".join(map(str, path)))
        try:
            return section.model_copy(update={filled: kind.read(text.strip())})
        except PydanticCustomError as error:
            self._found(path, f"{name}: {error.message()}")
            return section

    def _read(self, path: Path, name: str, what: str) -> str:
        """Return a file's content, or record an error and return an empty string."""
        reason = hint = ""
        try:
            text = self.texts[what] = read_file(name)
        except FileNotFoundError as error:
            base = os.path.basename(name)
            if len(base) >= SHORT and "." not in base:  # more like a secret than a file name
                key = str(path[-1])
                message = "no such file; the value looks like a secret rather than a file name"
                hint = f"to set the secret inline, use {key.removesuffix('_file')} instead of {key}"
                self.findings.append(Finding(path, message, hint, secret=True))
                return ""
            reason = excuse(error)
        except OSError as error:
            reason, hint = excuse(error), cure(error, name)
        except UnicodeDecodeError:
            reason = "invalid UTF-8"
        except ValueError as error:
            reason = str(error)
        else:
            with suppress(OSError):  # The file may be in the middle of being replaced.
                if os.stat(name).st_mode & 0o007:
                    self.odd.append(f"{name} is world-readable: restrict it with `chmod o=`")
            if text.strip():
                return text
            reason = "the file is empty"
        self._found(path, f"{name}: {reason}", hint)
        return ""

    def _found(self, path: Path, message: str, hint: str = "") -> None:
        self.findings.append(Finding(path, message, hint))
