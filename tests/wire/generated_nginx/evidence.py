"""What is known about one request, and how the two proxies differ in it."""

import posixpath
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property
from urllib.parse import quote, unquote

from lb.nginx_import.semantics.report import Remark, Severity
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import CLOSED_RESPONSE
from wire.generated_nginx.messages import Outcome, Request
from wire.generated_nginx.nginx import Trace

Differences = dict[str, tuple[object, object]]  # nginx's value and Accord's, by the aspect that differs.
RESPONSE = "response"  # The aspect for the status and the source of the content. It hides all others.


@dataclass(frozen=True)
class Evidence:
    """
    One request, with nginx's outcome in `old` and Accord's in `new`.

    Attributes:
        directives: All directives of the config, by their lines.
        ask_nginx: Sends another request to nginx.
        ask_accord: Sends one to Accord.
        ask_new_accord: Sends one to a new instance, which has cached nothing.
    """

    request: Request
    old: Outcome
    new: Outcome
    trace: Trace
    directives: dict[int, Directive]
    remarks: list[Remark]
    ask_nginx: Callable[[Request], tuple[Outcome, Trace]]
    ask_accord: Callable[[Request], Outcome]
    ask_new_accord: Callable[[Request], Outcome]

    @property
    def path(self) -> str:
        """The path as rules see it."""
        return normal_path(self.request.path)

    @property
    def entered(self) -> list[Directive]:
        """The blocks that the request has entered in nginx, and the `return` directives that have run."""
        return [self.directives[each] for each in self.trace.lines]

    @property
    def server(self) -> Directive:
        return next(each for each in self.entered[0].scopes() if each.name == "server")

    @cached_property
    def passed(self) -> list[Directive]:
        """The directives in those blocks and around them."""
        entered = self.entered
        if self.has_fallen_back and self.before_fallback[-1].name != "location":
            # nginx leaves no trace in a location whose `limit_except` applies.
            entered += [each for each in self.server.walk() if each.find("limit_except")]
        if self.trace.uri != self.path:
            entered += self.internal_locations(self.path)  # Nor does it in an internal one that refuses.
        blocks = dict.fromkeys(scope for each in entered for scope in each.scopes())
        return [
            each
            for block in blocks
            for child in block.children
            for each in (child, *(child.children if child.name == "limit_except" else ()))
            if each in blocks or each.name not in ("server", "location")
        ]

    def internal_locations(self, path: str) -> list[Directive]:
        """Return the `internal` locations whose prefix a path has."""
        return [x for x in self.server.walk() if x.find("internal") and path.startswith(x.args[-1])]

    @property
    def is_closed(self) -> bool:
        """Whether the request has met a route that the import has closed."""
        has_remark = any(each.severity is Severity.CLOSED for each in self.remarks)
        return has_remark and self.new.status == CLOSED_RESPONSE["status"]

    @property
    def has_fallen_back(self) -> bool:
        """Whether `try_files`, `index` or `error_page` has sent the request to another location."""
        return len(self.before_fallback) < len(self.entered)

    @property
    def error_page(self) -> Directive | None:
        """The `error_page` that has sent the request to another location."""
        targets = {self.trace.uri, *(each.args[0] for each in self.entered if each.name == "location")}
        pages = (each for each in self.passed if each.name == "error_page" and each.args[-1] in targets)
        return next(pages, None) if self.has_fallen_back else None

    @property
    def is_refused_by_rule(self) -> bool:
        """Whether a rule of nginx has refused the request."""
        is_denied = "forbidden by rule" in self.trace.errors  # An error page can have another status.
        return is_denied or (self.old.is_refusal and self._meets_rule(self.entered))

    @property
    def lacks_file(self) -> bool:
        """Whether nginx has admitted the request, but has found no file that it could send."""
        steps = self.before_fallback
        blocks = [steps[-1], *(each for each in steps if each.name == "if")]
        if any("$request_filename" in " ".join(each.args) for each in blocks):
            return True
        if any(each.find("proxy_pass") for each in blocks) or any(each.name == "return" for each in steps):
            return False
        # Below an alias, nginx puts the location's prefix before the file that it has found.
        tried = tuple(x for each in steps[-1].find("try_files") for x in each.args if x.startswith("/"))
        if self.trace.uri != self.path and self.trace.uri.endswith(tried):
            return True
        if self.has_fallen_back and not any("403" in each.args for each in steps[-1].inherited("error_page")):
            return not steps[-1].inherited("internal") or self._is_rewritten
        return not self._meets_rule(steps) and (self.old.status >= 400 or self.has_fallen_back)

    @property
    def before_fallback(self) -> list[Directive]:
        """The start of `entered`. An internal redirect enters a named location, or else the server again."""
        *steps, _ = entered = self.entered
        restarts = (at for at, x in enumerate(steps) if at and (x.name == "server" or x.args[0][0] == "@"))
        return entered[: next(restarts, None)]

    @property
    def _is_rewritten(self) -> bool:
        return any(each.name == "rewrite" for each in self.passed) and self.trace.uri != self.path

    def _meets_rule(self, steps: list[Directive]) -> bool:
        return (
            self.old.status == 401
            or "forbidden by rule" in self.trace.errors
            or any(each.name == "return" for each in steps)
            or (bool(steps[-1].inherited("internal")) and not self._is_rewritten and not self.has_fallen_back)
        )

    def at(self, path: str, method: str = "GET") -> Evidence:
        """Return what happens if the same client requests another path."""
        query = self.request.target.removeprefix(self.request.path)
        request = self.request._replace(method=method, target=quote(path) + query, body="")
        old, trace = self.ask_nginx(request)
        return replace(self, request=request, old=old, new=self.ask_accord(request), trace=trace)

    def differences(self) -> Differences:
        """Return the aspects in which the outcomes differ."""
        if _source(self.old) != _source(self.new):
            return {RESPONSE: (_source(self.old), _source(self.new))}
        old, new = self._aspects(self.old), self._aspects(self.new)
        return {name: (old[name], new[name]) for name in old if old[name] != new[name]}

    def _aspects(self, outcome: Outcome) -> dict[str, object]:
        aspects: dict[str, object] = {"location": outcome.location}
        if outcome.status < 300 or any(
            x.name == "return" and x.args[1:] == (self.old.body,) for x in self.entered
        ):
            aspects["body"] = outcome.body
        for name in self._named_by("add_header") | {"cache-control" for _ in self._named_by("expires")}:
            aspects[f"header {name}"] = sorted(filter(None, outcome.headers.get(name, "").split(", ")))
        if forwarded := outcome.forwarded:
            aspects["backend method"], aspects["backend target"] = (
                forwarded.method,
                forwarded.target.removesuffix("?"),
            )
            set_here = {each.args[0].lower() for each in self.entered[-1].inherited("proxy_set_header")}
            for name in {"host", "transfer-encoding"} | set_here:
                aspects[f"backend header {name}"] = forwarded.headers.get(name)
            aspects["backend body length"] = int(forwarded.headers.get("content-length", 0))
        return aspects

    def _named_by(self, name: str) -> set[str]:
        return {each.args[0].lower() for each in self.directives.values() if each.name == name}


def normal_path(path: str) -> str:
    """Decode a path, and remove its empty and dot segments."""
    path = re.sub("/+", "/", unquote(path))
    return posixpath.normpath(path).rstrip("/") + "/" * path.endswith("/")


def _source(outcome: Outcome) -> tuple[int, str, str]:
    return outcome.status, outcome.forwarded.backend if outcome.forwarded else "", outcome.file
