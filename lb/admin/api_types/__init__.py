"""
The admin API's JSON bodies, each declared once as a `TypedDict`.

Handlers are type-checked against these classes, and `lb.admin.json_schema` generates the schemas
in `/openapi.json` from them. Class names and docstrings are therefore published.

Import this package as `api`, and use its names only in annotations. At runtime it is empty, so that
neither the daemon nor the CLI spends startup time on these classes. `lb.admin.openapi` imports the
submodules at the first request for `/openapi.json`.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from lb.admin.api_types.cluster import *
    from lb.admin.api_types.dashboard import *
    from lb.admin.api_types.instance import *
    from lb.admin.api_types.registry import *
    from lb.admin.api_types.request_bodies import *
    from lb.admin.api_types.routing import *
