"""Which application a FastCGI route runs, and by which URLs its scripts and pages are known."""

import re
from typing import Final

from lb.http.access.exposes import upstream_names
from lb.http.files.static_paths import mount_prefix
from lb.http.paths import normalise_aggressively, percent_encode
from lb.http.rewriting import ANY_NAME
from lb.http.routes.route_patterns import path_matches
from lb.model import PHP_INDEX, Route

_REPEATED_SLASHES: Final = re.compile("//+")

# A route, and the URL prefix below which it shows the pages of a script.
PageMount = tuple[Route, str]


def front_controllers(route: Route) -> list[str]:
    """Return the names of the scripts that may show every page: the fallback, and then the top index."""
    settings = route.fastcgi
    if settings is None:
        return []
    if settings.fallback in ("", PHP_INDEX):
        return [PHP_INDEX]
    runs_index = (
        settings.fallback.endswith(".php")
        and path_matches(route.path, mount_prefix(route.mount_path) + ANY_NAME)
        and (not settings.scripts or any(path_matches(each, "/" + PHP_INDEX) for each in settings.scripts))
    )
    return [settings.fallback, PHP_INDEX] if runs_index else [settings.fallback]


def covers_application(route: Route) -> bool:
    """Whether a FastCGI route is for its whole application: it covers the front controller's directory."""
    if route.fastcgi is None or route.methods or route.value_patterns():
        return False
    name = percent_encode(front_controllers(route)[0].encode(errors="surrogateescape"))
    return path_matches(route.path, f"{mount_prefix(route.mount_path)}/{name}".rpartition("/")[0] + ANY_NAME)


def has_same_disk(other: Route, route: Route) -> bool:
    """Whether a path names the same script for two routes. Containers often reuse a directory's name."""
    first, second = other.fastcgi, route.fastcgi
    if first is None or second is None:
        return False
    return not (first.root and second.root and set(upstream_names(other)).isdisjoint(upstream_names(route)))


def has_same_pages(other: Route, route: Route) -> bool:
    """Whether two routes for one directory run the same application."""
    first, second = other.fastcgi, route.fastcgi
    if first is None or second is None:
        return False
    return first.fallback == second.fallback and has_same_disk(other, route)


def page_mounts(route: Route, prefix: str, name: str) -> list[PageMount]:
    """
    Return where a FastCGI route shows the pages of a script, in URLs without the script's name.

    Args:
        route: The route whose directory holds the script.
        prefix: The URL of that directory.
        name: The script's name in that directory.
    """
    directory = percent_encode(name.encode(errors="surrogateescape")).rpartition("/")[0]
    found = [(route, f"{prefix}/{directory}")] if directory else []
    path = (route.path or "").removeprefix("=").removesuffix("/") + "/"
    # The paths outside the script's subdirectory may belong to another application.
    if name in front_controllers(route) and not path.startswith(f"{prefix}/{directory}/"):
        found.append((route, prefix))
    return found


def without_script_directory(path: str, script_path: str) -> str:
    """Return the page that a framework selects: `/admin` for `/public/admin` and `/public/index.php`."""
    directory = script_path.rpartition("/")[0]
    return path[len(directory) :] if path.startswith(directory + "/") else path


def names_page_below(route: Route, start: str) -> bool:
    """Whether a route is for certain paths below `start`, unlike one that closes all path info."""
    path = (route.path or "").replace("\\", "")
    return start + "/" in path and not path_matches(route.path, start + ANY_NAME)


def script_urls(url: str, info: str, *, is_fallback: bool) -> list[str]:
    """Return the URLs that mean the same as a script's own `url` followed by the path info `info`."""
    found = [url, _REPEATED_SLASHES.sub("/", url + info)] if info else [url]
    if not is_fallback and url.endswith("/" + PHP_INDEX):
        found.append(url.removesuffix(PHP_INDEX))
    return found


def page_urls(prefixes: list[str], info: str) -> list[str]:
    """Return the URLs, below each of the prefixes, of the page that the fallback shows for `info`."""
    # Frameworks treat `/index.php/admin` as `/admin`, and trim the slashes that decoding has added.
    # They may also take a decoded question mark for the start of the query.
    ends = dict.fromkeys((info, info.partition("%3F")[0]))
    pages = [_REPEATED_SLASHES.sub("/", start + end) for start in prefixes for end in ends]
    return list(dict.fromkeys([*pages, *map(normalise_aggressively, pages)]))
