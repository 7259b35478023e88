"""Decorators with which a plugin file registers custom balancers and health checks."""

from collections.abc import Callable, Coroutine
from typing import Any, Final

from lb.balance import Balancer

Check = Callable[[str, float], Coroutine[Any, Any, bool | None]]
EXTENSION_ATTR: Final = "__accord__"  # The attribute that holds an object's (kind, name).


def balancer[B: type[Balancer[Any]]](name: str) -> Callable[[B], B]:
    """Register a `Balancer` subclass, so that an upstream can select it with `balance = "NAME"`."""

    def register(cls: B) -> B:
        setattr(cls, EXTENSION_ATTR, ("balancer", name))
        return cls

    return register


def health_check(name: str) -> Callable[[Check], Check]:
    """
    Register a health check, so that an upstream can select it with `health.type = "NAME"`.

    The check is an `async def` that takes an endpoint's address and a timeout in seconds. The check passes
    if it returns None or True. It fails if it returns False or raises an exception. Accord reports the
    exception as the reason for the failure.
    """

    def register(check: Check) -> Check:
        setattr(check, EXTENSION_ATTR, ("health_check", name))
        return check

    return register
