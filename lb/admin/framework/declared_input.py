"""
Rejects the input of a write that its operation does not declare.

Ignoring a misplaced `dry_run` or `If-Match` would apply a change that the caller wanted to hold back.
The middleware checks the query, the conditional headers, and the body of an operation that declares none.
Every other handler calls `read_body`, except that of a restore, whose backup has its own parser.
"""

from typing import Final

from aiohttp import web

from lb.admin.api_types.body_check import check_body
from lb.admin.api_types.problem_details import BadRequest
from lb.admin.framework.middleware import Handler, read_json_body
from lb.admin.framework.operation_decorator import PURGE, Operation
from lb.support.error_text import closest_match, truncate_for_error

# The headers that hold a write back, and the key in `Operation.params` that declares each.
CONDITIONAL_HEADERS: Final = {"If-Match": "if_match", "If-None-Match": "if_none_match"}


@web.middleware
async def reject_undeclared_input(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Raise a `bad-request` problem for a write with input that its `Operation` does not declare."""
    operation = getattr(request.match_info.handler, "operation", None)
    if operation is None or request.method in ("GET", "HEAD"):
        return await handler(request)
    for header, key in CONDITIONAL_HEADERS.items():
        if header in request.headers and key not in operation.params.split():
            raise BadRequest(f"{operation} does not support {header}", f"remove {header}")
    if request.method != PURGE:  # Its query belongs to the cached page, and its handler refuses any body.
        _check_query(request, operation)
        if not operation.body and (body := await read_json_body(request)):
            name = truncate_for_error(next(iter(body)))
            hint = _placement_hint(name, operation) or "this operation takes no fields"
            raise BadRequest(f'unknown field "{name}"', hint)
    return await handler(request)


async def read_body[T](
    request: web.Request,
    kind: type[T],
    bytes_max: int = 0,
    what: str = "the request body",
    seconds: float = 0,
) -> T:
    """
    Read the body like `read_json_body`, and check it against `kind`, a class in `request_bodies`.

    Raises:
        ApiProblem: The body cannot be read, or one of its fields is unknown, missing or of the wrong type.
    """
    return check_body(await read_json_body(request, bytes_max, what, seconds), kind)


def _check_query(request: web.Request, operation: Operation) -> None:
    declared = operation.query_names()
    for name in request.query:
        if name not in declared:
            option = f"?{truncate_for_error(name)}"
            valid = f"valid parameters: {', '.join(declared)}" if declared else "it takes no parameters"
            # Removing a misspelt `dry_run` would apply the change. A guess such as `force` is unsafe.
            is_dry_run = closest_match(name.lower(), declared) == "dry_run"
            advice = "write ?dry_run instead" if is_dry_run else f"remove {option}"
            raise BadRequest(f"{operation} does not support {option}", f"{advice}; {valid}")
        if len(request.query.getall(name)) > 1:  # Only the first value would have an effect.
            raise BadRequest(f"?{name} is given more than once", "remove all but one of its values")


def _placement_hint(field: str, operation: Operation) -> str:
    return f"put it in the query, as ?{field}=VALUE" if field in operation.query_names() else ""
