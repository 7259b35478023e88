"""The dashboard's static files, which are read, compressed and hashed once at startup."""

import gzip
from functools import cache
from hashlib import sha256
from importlib import resources

from aiohttp import web

from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.framework.operation_decorator import FILES, Operation, Permission
from lb.support.fast_dataclass import dataclass

CONTENT_TYPES = {"html": "text/html", "js": "text/javascript", "css": "text/css", "svg": "image/svg+xml"}


@dataclass(frozen=True, slots=True)
class StaticAsset:
    """One static file, ready to send."""

    content_type: str
    body: bytes
    gzipped: bytes
    etag: str


@cache
def load_assets() -> dict[str, StaticAsset]:
    """
    Load the dashboard's files from `web/`, keyed by file name.

    A process reads them only once, because its files have been replaced or removed by the time that its
    controller resumes after a failed upgrade.
    """
    assets = {}
    for file in resources.files("lb.admin").joinpath("web").iterdir():
        if content_type := CONTENT_TYPES.get(file.name.rpartition(".")[2]):
            body = file.read_bytes()
            etag = sha256(body).hexdigest()[:16]
            assets[file.name] = StaticAsset(content_type, body, gzip.compress(body, mtime=0), etag)
    return assets


class Dashboard:
    """Handlers for the dashboard page and its assets."""

    def __init__(self) -> None:
        self._assets = load_assets()

    @Operation("GET", "/", Permission.NOTHING, media="text/html")
    async def get(self, request: web.Request) -> web.Response:
        """Get the dashboard page."""
        return await self.get_file(request)

    @Operation("GET", FILES, Permission.NOTHING, media="text/html")
    async def get_file(self, request: web.Request) -> web.Response:
        """Get a static file of the dashboard."""
        asset = self._assets.get(request.match_info.get("file", "index.html"))
        if asset is None:
            raise ApiProblem("not-found", f"the path {request.path} does not exist", "see /openapi.json")
        headers = {"ETag": f'"{asset.etag}"', "Cache-Control": "no-cache", "Vary": "Accept-Encoding"}
        if asset.etag in request.headers.get("If-None-Match", ""):
            return web.Response(status=304, headers=headers)
        body = asset.body
        if "gzip" in request.headers.get("Accept-Encoding", ""):
            body = asset.gzipped
            headers["Content-Encoding"] = "gzip"
        return web.Response(body=body, headers=headers, content_type=asset.content_type, charset="utf-8")
