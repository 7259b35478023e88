"""
Reuses the validated routes and upstreams of the previous config, so that a reload costs what changed.

An unchanged table remains the same object. Later steps rely on that to skip it too; see
`section.cached_per_section`. Checks that involve several tables or the disk are never cached.
"""

import marshal
from collections.abc import Mapping, Sequence
from dataclasses import field
from hashlib import sha256
from typing import Any, Final

from lb.config.sections.schema import Config
from lb.support.fast_dataclass import dataclass

# The sections that can have thousands of entries.
LARGE_SECTIONS: Final = ("route", "upstream")
_MARSHAL_VERSION: Final = 2  # The output of later versions depends on which objects are shared.


def fingerprint(value: Any) -> bytes:
    """Return a digest of plain values. Unlike `==`, it tells `1` from `true`, and sees key order."""
    try:
        serialised = marshal.dumps(value, _MARSHAL_VERSION)
    except ValueError:  # The value contains a date, a time or a `GeneratedKey`.
        serialised = ascii(value).encode()
    return sha256(serialised).digest()


@dataclass(frozen=True, slots=True)
class _KnownTables:
    """A config, and the fingerprints of its input: what all tables depend on, and each table by name."""

    shared_input: bytes = b""
    inputs: Mapping[str, Mapping[str, bytes]] = field(default_factory=dict)
    config: Config = field(default_factory=Config)


class TableCache:
    """The entries of `sections` in the last valid config. Calls may overlap in different threads."""

    def __init__(self, sections: Sequence[str] = LARGE_SECTIONS) -> None:
        self._sections = sections
        self._known = _KnownTables()

    def __len__(self) -> int:
        return sum(map(len, self._known.inputs.values()))

    def validate(self, tree: Any, context: Mapping[str, str] | None = None) -> Config:
        """Return the same result as `Config.model_validate`, or raise the same ValidationError."""
        if not all(isinstance(tree.get(kind, {}), dict) for kind in self._sections):
            return Config.model_validate(tree, context=context)
        shared = fingerprint((context, tree.get("upstream_defaults")))
        known = self._known
        if known.shared_input != shared:
            known = _KnownTables()
        inputs, changed = {}, {}
        for kind in filter(tree.__contains__, self._sections):
            inputs[kind] = {name: fingerprint(table) for name, table in tree[kind].items()}
            before = known.inputs.get(kind, {})
            changed[kind] = {
                name: tree[kind][name] for name, each in inputs[kind].items() if before.get(name) != each
            }
        # The other tables are valid, so leaving them out removes no error.
        config = Config.model_validate(tree | changed, context=context)
        update: dict[str, Any] = {}
        for kind, names in inputs.items():
            tables = getattr(known.config, kind) | getattr(config, kind)
            update[kind] = {name: tables[name] for name in names}
        if known.config.upstream_defaults is not None:
            # Cached results of upstreams depend on it, and the same object is the fastest to compare.
            update["upstream_defaults"] = known.config.upstream_defaults
        config = config.model_copy(update=update)
        self._known = _KnownTables(shared, inputs, config)
        return config
