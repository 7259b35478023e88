"""
Reads the plain denials in an `.htaccess` file, with which PHP applications keep their data private.

A rule that depends on the client, such as `Require ip`, cannot be judged here. It counts as a grant, because
applying only the denial next to it would lock out the clients that Apache admits.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from typing import Final

from lb.http.files.htaccess_patterns import NamePattern
from lb.support.text_files import decode_text

FILE_SECTIONS_MAX: Final = 256  # Later `<Files>` sections are ignored.
_WORD: Final = re.compile(r""""([^"]*+)"|'([^']*+)'|(\S++)""")
_GROUPING: Final = ("ifversion", "requireall", "requireany")
# A section for servers without one of these has the same rule in another syntax.
_ACCESS_MODULES: Final = ("authz_core", "authz_host", "access_compat", "version")


class _Scope:
    """The access directives for a directory, or for the files that one `<Files>` section names."""

    def __init__(self, pattern: str = "*", *, is_regex: bool = False) -> None:
        self.denies = False
        self.grants = False  # `Require` admits someone, or `Satisfy any` may do so.
        self.satisfies_any = False
        self.allows = False  # `Allow` admits someone.
        self.denies_by_default = False  # `Order allow,deny`, in which `Deny` also wins over `Allow`.
        self.denies_all_hosts = False
        self._pattern = pattern
        self._regex = NamePattern(pattern) if is_regex else None

    def add(self, words: list[str], *, is_certain: bool) -> None:
        """Record a directive in lower case. Unless it `is_certain` to apply, only its grants count."""
        name, first = words[0], words[1]
        if words[:3] == ["require", "all", "denied"]:
            self.denies |= is_certain
        elif name == "require" and first != "not":
            self.grants = True
        elif name == "satisfy" and first == "any":
            self.grants = self.satisfies_any = True
        elif name == "allow":
            self.allows |= words[2:] != ["none"]  # Apache takes this idiom for a host that no client has.
        elif name == "deny" and "all" in words[2:]:
            self.denies_all_hosts |= is_certain
        elif name == "order" and is_certain:
            self.denies_by_default = first.startswith("allow")

    def verdict(self) -> bool | None:
        """Whether the directives refuse everyone, or None if there is no access rule among them."""
        if self.grants or (self.allows and not (self.denies_by_default and self.denies_all_hosts)):
            return False
        return True if self.denies or self.denies_all_hosts or self.denies_by_default else None

    def covers(self, name: str) -> bool:
        """Whether a file name matches. A pattern that RE2 cannot read may grant any file."""
        if self._regex is None:
            return fnmatchcase(name, self._pattern)
        return self._regex.matches(name) or not (self._regex.is_exact or self.verdict())


class HtaccessRules:
    """The access rules of one `.htaccess` file."""

    def __init__(self, content: bytes) -> None:
        self._directory = _Scope()
        self._sections: list[_Scope] = []
        stack = [(self._directory, True)]  # The scope of each open section, and whether it always applies.
        for words in _directives(content):
            scope, is_certain = stack[-1]
            name = words[0].lower()
            if name.startswith("</"):
                stack = stack[:-1] or stack
            elif name in ("<files", "<filesmatch") and len(words) > 1:
                stack.append((self._add_section(name, words[1:]), is_certain))
            elif name in ("<limit", "<limitexcept"):
                is_for_reads = ("GET" in words) == (name == "<limit")
                stack.append((scope if is_for_reads else _Scope(), is_certain))
            elif name.startswith("<"):
                stack.append((scope, is_certain and _always_applies(name[1:], words[1:])))
            elif len(words) > 1:
                scope.add([each.lower() for each in words], is_certain=is_certain)

    def _add_section(self, kind: str, arguments: Sequence[str]) -> _Scope:
        if len(self._sections) >= FILE_SECTIONS_MAX:
            return _Scope()
        section = _Scope(arguments[-1], is_regex=kind == "<filesmatch" or arguments[0] == "~")
        self._sections.append(section)
        return section

    @property
    def closes_directory(self) -> bool:
        """Whether the file refuses everyone, apart from any exceptions for particular files."""
        return self._directory.verdict() is True

    def denies(self, name: str) -> bool | None:
        """Whether everyone is refused the file with this base name, or None if no rule applies to it."""
        verdict = self.denies_by_name(name)
        return self._directory.verdict() if verdict is None else verdict

    def denies_by_name(self, name: str) -> bool | None:
        """Like `denies`, but only for `<Files>` sections, and for `Satisfy any`, which can overrule them."""
        for section in reversed(self._sections):
            verdict = section.verdict()
            if verdict is not None and section.covers(name):
                return verdict
        return False if self._directory.satisfies_any else None


def _directives(content: bytes) -> Iterator[list[str]]:
    """Yield the words of each directive, without quotes and without the `>` that ends a section's tag."""
    text = re.sub(r"\\\r?\n", "", decode_text(content, "replace"))
    for written in text.splitlines():
        line = written.strip()
        if line.startswith("<"):
            line = line.rpartition(">")[0] or line
        if line and not line.startswith("#"):
            yield ["".join(each) for each in _WORD.findall(line)]


def _always_applies(section: str, arguments: Sequence[str]) -> bool:
    """Whether a section applies to every request on a server that has the usual modules."""
    if section != "ifmodule":
        return section in _GROUPING
    module = "".join(arguments).lower()
    return not module.startswith("!") or any(each in module for each in _ACCESS_MODULES)
