"""
Feature levels gate new command types, because a member halts at a command it does not know.

After all members support a new level, the cluster waits before enabling it, so that a failed
upgrade can be rolled back: the previous version can still read the whole log. The first use of a
new command type ends this downgrade window early.
"""

from collections.abc import Iterable

from lb.registry.values import FEATURE_LEVEL

DOWNGRADE_WINDOW_S = 3600.0  # Length of the downgrade window once all members are upgraded.


def common_feature_level(levels: Iterable[int]) -> int:
    """Return the highest feature level that this version and all of `levels` support."""
    return min([FEATURE_LEVEL, *levels])
