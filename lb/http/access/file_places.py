"""The URLs that one file has under the routes whose directories contain it."""

from lb.http.files.static_paths import CODINGS, HTML_SUFFIX, INDEX, is_hidden
from lb.http.routes.match import missing_checks
from lb.http.routes.route_patterns import loose_patterns, path_matches
from lb.model import Route


class FilePlace:
    """The URL of a file under a route, and its name relative to that route's directory."""

    __slots__ = ("name", "route", "url")

    def __init__(self, route: Route, url: str, name: str) -> None:
        self.route = route
        self.url = url
        self.name = name


def served_url(place: FilePlace) -> str:
    """Return the URL by which the route of a place serves the file, such as `/` for an index, or else ""."""
    route = place.route
    aliases = [place.url] if route.inherits_destination else url_aliases(place.url)
    for alias in aliases:
        if path_matches(route.path, alias):
            return alias
    return ""


def partial_mounts(places: list[FilePlace], owner: FilePlace, route: Route) -> list[FilePlace]:
    """
    Return the places of a file whose routes name a part of the owner's directory, by `files` or by `path`.

    Only their `skip` counts. A route that mounts all of that directory again would publish every file in it.
    The result has only routes whose checks a request on `route` has passed.
    """
    protected = {each.url for each in places if missing_checks(each.route, route)}
    public = [each for each in places if not missing_checks(each.route, route)]
    # The paths of the directories prove nothing, because a symlink gives one directory two of them.
    return [each for each in public if each.url in protected or owner.name.endswith("/" + each.name)]


def means_directory(route: Route, path: str, aliases: list[str]) -> bool:
    """Whether a route's `skip` may not be meant for the file: "/help/" does not make help.html public."""
    return route.path == path + "/" and path + HTML_SUFFIX in aliases


def is_page_behind_extension(route: Route, path: str, url: str) -> bool:
    """Whether a route such as `~[.]js$` reaches the file at `url` only because ".html" is added to `path`."""
    if url != path + HTML_SUFFIX or "." not in path.rpartition("/")[2]:
        return False
    if not (route.path or "").startswith("~") or path_matches(route.path, url):
        return False
    # The end of `v1.2` is no extension if the route also requires the digit before it.
    stem, _, ending = path.rpartition(".")
    is_number = ending.isdigit() and stem[-1:].isdigit()
    return not is_number or path_matches(route.path, f"{stem[:-1]}x.{ending}")


def takes_index_for_directory(rule: Route, url: str) -> bool:
    """Whether a rule for any directory, such as `~^/[a-z]+/`, matches an index file only as one of them."""
    directory, _, name = url.rpartition("/")
    if not (rule.path or "").startswith("~") or name not in (INDEX, INDEX.removesuffix(HTML_SUFFIX)):
        return False
    [pattern] = loose_patterns(rule.path)
    return path_matches(pattern, f"{directory}/other/") and not path_matches(pattern, url)


def serves_name(route: Route, name: str) -> bool:
    """Whether a route does not hide a name, such as the `..data` to which a mounted volume's files link."""
    files = route.files
    if files is None:
        return False
    return (route.path or "").startswith("=") or not is_hidden(name, files.allow_dotfiles)


def url_aliases(url: str) -> list[str]:
    """Return a file's URL and the shorter ones that yield the same content."""
    found = [url]
    for _, extension in CODINGS:
        if url.endswith(extension):
            found.append(url.removesuffix(extension))
    plain = found[-1]
    if plain.endswith(HTML_SUFFIX):
        found.append(plain.removesuffix(HTML_SUFFIX))
    if plain.endswith("/" + INDEX):
        directory = plain.removesuffix(INDEX)
        found += [directory, directory[:-1] or "/"]
    return found
