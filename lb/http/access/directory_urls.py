"""The URL prefixes at which routes serve directories, and show the pages of the scripts in them."""

from collections.abc import Sequence

from lb.http.access.rewrite_analysis import target_shapes
from lb.http.access.script_pages import PageMount, front_controllers, has_same_disk, page_mounts
from lb.http.files.static_mounts import Mount
from lb.http.files.static_paths import mount_prefix
from lb.http.paths import percent_decode, percent_encode, scan_work
from lb.http.rewriting import ANY_NAME, path_rewrite_rules
from lb.http.work_budget import charge
from lb.model import Files, PluginUse, Route

# A route, a URL prefix, and the directory that the route serves there, with a trailing slash.
DirectoryUrl = tuple[Route, str, str]
# The same three values, and the name of a script in that directory.
ScriptUrl = tuple[Route, str, str, str]


def directory_urls(route: Route, plugins: Sequence[PluginUse]) -> list[DirectoryUrl]:
    """Return the URL prefixes at which a route serves a directory, also through a rewrite."""
    if route.files is None:
        return []
    mount = Mount(route.mount_path, route.files, plugins)
    urls = dict.fromkeys([(mount.prefix, ""), *mount.directories.items()])
    return [
        (route, canonical_path(url), root + below) for url, below in urls for root in root_paths(route.files)
    ]


def front_controller_urls(route: Route, roots: list[str], mounts: list[DirectoryUrl]) -> list[ScriptUrl]:
    """
    Return the front controllers in each FastCGI route's directory: its own, and the fallback of `route`.

    Only the script's file identifies an application, because another directory, fallback or set of variables
    may still lead to the same pages. `roots` has the paths of the directory of `route`.
    """
    own_prefix = canonical_prefix(route)
    fallback = "" if route.fastcgi is None else route.fastcgi.fallback
    fallbacks = [root + fallback for root in roots if fallback.endswith(".php")]
    found: dict[tuple[str, str, str, str], ScriptUrl] = {}
    for other, prefix, root in mounts:
        if not has_same_disk(other, route) or prefix != canonical_prefix(other):
            continue
        # Thousands of sites may mount the directory as this route does, and they add no URL.
        mount = route if prefix == own_prefix and root in roots else other
        held = [each[len(root) :] for each in fallbacks if each.startswith(root)]
        for name in front_controllers(other) + held:
            found[mount.name, prefix, root, name] = (mount, prefix, root, name)
    return list(found.values())


def page_mounts_by_script(
    scripts: list[ScriptUrl], own_prefix: str, roots: list[str]
) -> dict[str, list[PageMount]]:
    """Map each script's full path to the places of its pages, except the serving route's `own_prefix`."""
    found: dict[str, list[PageMount]] = {}
    for mount, prefix, root, name in scripts:
        places = [] if prefix == own_prefix and root in roots else page_mounts(mount, prefix, name)
        found.setdefault(root + name, []).extend([each for each in places if each[1] != own_prefix])
    return found


def reachable_mounts(mounts: list[DirectoryUrl]) -> list[DirectoryUrl]:
    """Leave out a route's own directory if its rewrites lead every URL below its prefix to a subdirectory."""
    moved = {
        (route.name, prefix)
        for route, prefix, root in mounts
        if not _is_own_directory(route, root)
        and prefix + ANY_NAME not in target_shapes(path_rewrite_rules(route.plugins), prefix or "/")
    }
    return [
        (route, prefix, root)
        for route, prefix, root in mounts
        if (route.name, prefix) not in moved or not _is_own_directory(route, root)
    ]


def _is_own_directory(route: Route, root: str) -> bool:
    return route.files is not None and root in root_paths(route.files)


def root_paths(files: Files) -> list[str]:
    """Return the paths of a directory, as configured and as resolved, with a trailing slash."""
    paths = (files.directory, files.resolved or files.directory)
    return list(dict.fromkeys(each.rstrip("/") + "/" for each in paths))


def known_roots(route: Route, files: Files | None) -> list[str]:
    """Return the `root_paths` of a route's `files`, and its `fastcgi.root`, which is not resolved."""
    roots = [] if files is None else root_paths(files)
    if route.fastcgi is not None and route.fastcgi.root:
        roots.append(route.fastcgi.root.rstrip("/") + "/")
    return list(dict.fromkeys(roots))


def canonical_prefix(route: Route) -> str:
    """Return the `canonical_path` of the URL prefix at which a route mounts its directory."""
    return canonical_path(mount_prefix(route.mount_path))


def canonical_path(path: str) -> str:
    """Return a path with exactly those bytes percent-encoded that have to be, and %2F as it is."""
    charge(3 * scan_work(path))
    parts = path.replace("%2f", "%2F").split("%2F")
    return "%2F".join(percent_encode(percent_decode(part)) for part in parts)
