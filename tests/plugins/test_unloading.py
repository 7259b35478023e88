"""A worker unloads unused plugins while its threads import other modules."""

import sys
from types import ModuleType

import pytest

from lb.plugin.loader import MODULE_PREFIX, unload_unused_plugin_modules


def test_an_import_during_the_search_is_harmless(monkeypatch: pytest.MonkeyPatch) -> None:
    class InterruptedName(str):
        """Stands in for a switch to another thread, which finishes an import."""

        __slots__ = ()

        def startswith(self, *_: object) -> bool:
            monkeypatch.setitem(sys.modules, "imported_meanwhile", ModuleType("imported_meanwhile"))
            return False

    keep, unused = set(sys.modules), f"{MODULE_PREFIX}unused"
    monkeypatch.setitem(sys.modules, InterruptedName("interrupted"), ModuleType("interrupted"))
    sys.modules[unused] = ModuleType(unused)

    assert unload_unused_plugin_modules(keep)
    assert (unused in sys.modules, "imported_meanwhile" in sys.modules) == (False, True)
