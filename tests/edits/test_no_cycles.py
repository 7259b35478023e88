"""Checking an edit leaves no reference cycle, which would keep a whole old registry in memory."""

import weakref

from edits.site_cluster import backends, load_text, site
from harness.registries import new_registry
from lb.edits.comparison import Routing
from lb.edits.undone_commands import find_undone_commands
from lb.support.gc_control import gc_paused


def test_the_routings_are_freed_without_the_garbage_collector() -> None:
    config = load_text(site("shop", backends("ab"))).config
    old, new = Routing(config, new_registry()), Routing(config, new_registry())
    remains = weakref.ref(old), weakref.ref(new)

    with gc_paused():
        assert find_undone_commands(old, new) == []
        del old, new

        assert [each() for each in remains] == [None, None]
