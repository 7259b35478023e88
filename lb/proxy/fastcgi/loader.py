"""Imports the rest of this package when a config first uses FastCGI."""

# Not compiled: it runs only when a config is loaded.

from collections.abc import Callable


def load_hook_factory() -> Callable[..., Callable[..., bool]]:
    """Return `handler.create_hook`."""
    from lb.proxy.fastcgi.handler import create_hook  # noqa: PLC0415

    return create_hook
