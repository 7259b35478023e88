"""The dashboard's static files, which are read, compressed and hashed once at startup."""

from __future__ import annotations

import gzip
from dataclasses import dataclass
from hashlib import sha256
from importlib import resources

from aiohttp import web

from lb.admin.operations import FILES, Need, Operation
from lb.admin.problems import ApiProblem

SCRIPTS = (
    *("app", "actions", "alarms", "changes", "charts", "clients", "events", "group", "page"),
    *("requests", "session", "traffic", "upstreams"),
)
TYPES = {
    "index.html": "text/html",
    **{f"{name}.js": "text/javascript" for name in SCRIPTS},
    "app.css": "text/css",
    "favicon.svg": "image/svg+xml",
}


@dataclass(frozen=True, slots=True)
class Page:
    """One static file, ready to send."""

    content_type: str
    plain: bytes
    packed: bytes
    etag: str


def load_pages() -> dict[str, Page]:
    """Load the dashboard's files from `web/`, keyed by file name."""
    pages = {}
    for name, content_type in TYPES.items():
        plain = resources.files(__name__.rpartition(".")[0]).joinpath("web", name).read_bytes()
        etag = sha256(plain).hexdigest()[:16]
        pages[name] = Page(content_type, plain, gzip.compress(plain, mtime=0), etag)
    return pages


class Dashboard:
    """Handlers for the dashboard page and its assets."""

    def __init__(self) -> None:
        self._pages = load_pages()

    @Operation("GET", "/", Need.NOTHING, "", media="text/html")
    async def get(self, request: web.Request) -> web.Response:
        """Get the dashboard page."""
        return await self.file(request)

    @Operation("GET", FILES, Need.NOTHING, "", media="text/html")
    async def file(self, request: web.Request) -> web.Response:
        """Get a static file of the dashboard."""
        page = self._pages.get(request.match_info.get("file", "index.html"))
        if page is None:
            raise ApiProblem(
                "not-found", f"the path {request.path} does not exist", "see /openapi.json"
            )
        headers = {"ETag": f'"{page.etag}"', "Cache-Control": "no-cache", "Vary": "Accept-Encoding"}
        if page.etag in request.headers.get("If-None-Match", ""):
            return web.Response(status=304, headers=headers)
        body = page.plain
        if "gzip" in request.headers.get("Accept-Encoding", ""):
            body = page.packed
            headers["Content-Encoding"] = "gzip"
        return web.Response(
            body=body, headers=headers, content_type=page.content_type, charset="utf-8"
        )
