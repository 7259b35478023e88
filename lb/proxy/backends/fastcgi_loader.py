"""Imports the FastCGI connections and their pool when a config first uses them."""

# Not compiled: it runs only when a config is loaded.

from collections.abc import Callable

from lb.proxy.backends.pool import Pool
from lb.proxy.worker_state import WorkerState

PoolClass = Callable[[str, WorkerState], Pool]  # Takes the endpoint's address and the worker.


def load_pool_class(*, is_container: bool = False) -> PoolClass:
    """Return the class of a FastCGI endpoint's pool."""
    from lb.proxy.backends.fastcgi_pool import ContainerFastCgiPool, FastCgiPool  # noqa: PLC0415

    return ContainerFastCgiPool if is_container else FastCgiPool
