"""
The admin API's JSON bodies, each declared once as a `TypedDict`.

Handlers are type-checked against these classes, and `lb.admin.api_types.json_schema` generates the schemas
in `/openapi.json` from them. Class names and docstrings are therefore published.

Import this package as `api`. At runtime each of its classes is just `dict`, so that neither the daemon
nor the CLI spends startup time on them. `lb.admin.endpoints.openapi` imports the submodules at the first
request for `/openapi.json`.

Request bodies and peer calls are validated at runtime, so they name the real class, as in
`request_bodies.Stop` and `api.routing.Request`. A data class evaluates its annotations, so it quotes
such a name.
"""

from importlib import import_module
from typing import TYPE_CHECKING

_PEER_MODULES = ("dashboard", "registry", "routing")


def import_peer_types() -> None:
    """Import the classes that peer calls name. By the first call, another version may be installed."""
    for name in _PEER_MODULES:
        import_module(f"{__name__}.{name}")


if TYPE_CHECKING:
    from lb.admin.api_types.cluster import *
    from lb.admin.api_types.dashboard import *
    from lb.admin.api_types.instance import *
    from lb.admin.api_types.registry import *
    from lb.admin.api_types.request_bodies import *
    from lb.admin.api_types.routing import *
else:

    def __getattr__(name):
        if name in _PEER_MODULES:
            return import_module(f"{__name__}.{name}")
        if not name[0].isupper():  # The import system then loads the submodule of that name.
            raise AttributeError(name)
        return dict
