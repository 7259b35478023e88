"""
What each plugin is, as far as the core must know without running the plugin's code.

A built-in plugin declares its `PluginTraits` in its class. The config checks, the controller and the routing
rules do not load plugin files, so they read the generated copy of those declarations in `table`.
No other plugin can have a built-in plugin's name, so the name is a safe key.
"""

from typing import Final

from lb.traits.declaration import PluginTraits
from lb.traits.table import BUILTIN_TRAITS

__all__ = ["BUILTIN_TRAITS", "LIMIT_PLUGINS", "NON_AUTH_PLUGINS", "THIRD_PARTY", "PluginTraits", "traits_of"]

THIRD_PARTY: Final = PluginTraits(access="unknown", grants_by_path=True)
"""The cautious assumptions about a plugin that is not built in."""

# Compiled code tests these two traits for pairs of routes, where a set is much faster than a call.
LIMIT_PLUGINS: Final = frozenset(name for name, each in BUILTIN_TRAITS.items() if each.is_limit)
NON_AUTH_PLUGINS: Final = frozenset(
    name for name, each in BUILTIN_TRAITS.items() if not each.may_control_access
)


def traits_of(name: str) -> PluginTraits:
    """Return the traits of the plugin with this name."""
    return BUILTIN_TRAITS.get(name, THIRD_PARTY)
