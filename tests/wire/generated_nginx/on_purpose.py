"""
Recognises the differences on purpose.

Each test has the words with which docs/reference/nginx-import.md describes it, and must be as narrow.
"""

import re
from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from lb.http.access.loose_paths import AMBIGUOUS_SPELLING
from lb.nginx_import.semantics.servers import host_names
from wire.generated_nginx.evidence import RESPONSE, Evidence, normal_path
from wire.generated_nginx.messages import DROPPED

Test = Callable[[Evidence, str], bool]


class Excuse(NamedTuple):
    """`aspects` is an expression for what may differ, and `test` gets the evidence and that aspect."""

    words: str
    aspects: str
    test: Test


EXCUSES: list[Excuse] = []


def on_purpose(evidence: Evidence, aspect: str) -> str:
    """Return the reference's words for a difference, or ""."""
    found = (each for each in EXCUSES if re.fullmatch(each.aspects, aspect) and each.test(evidence, aspect))
    return next((each.words for each in found), "")


def _excuse(words: str, aspects: str = RESPONSE) -> Callable[[Test], Test]:
    def register(test: Test) -> Test:
        EXCUSES.append(Excuse(words, aspects, test))
        return test

    return register


@_excuse("An unknown host name", ".*")
def _unknown_host(evidence: Evidence, _: str) -> bool:
    request, names = evidence.request, host_names(evidence.server)
    is_default = any(
        each.args[0] == str(request.port) and "default_server" in each.args
        for each in evidence.server.find("listen")
    )
    is_known = any(request.host == x or (x[0] == "*" and request.host.endswith(x[1:])) for x in names)
    is_refused = evidence.new.status == 404 or (evidence.new.status == DROPPED and request.scheme == "https")
    return is_refused and evidence.new.is_refusal and bool(names) and not is_default and not is_known


@_excuse("A refusal", f"{RESPONSE}|body")
def _both_refuse(evidence: Evidence, _: str) -> bool:
    return evidence.old.is_refusal and evidence.new.is_refusal


@_excuse("a directory without its final slash", f"{RESPONSE}|header .*")
def _directory_without_slash(evidence: Evidence, aspect: str) -> bool:
    old, new = evidence.old, evidence.new
    if _is_slash_redirect(evidence, old.status, old.location):
        is_static = not evidence.entered[-1].find("proxy_pass", "return")
        is_fallback = _serves_as_at(evidence, evidence.path + "/missing") or _has_backend_of_fallback(
            evidence
        )
        return is_static and (aspect != RESPONSE or new.is_refusal or is_fallback)
    if (evidence.lacks_file or old.is_refusal) and _is_slash_redirect(evidence, new.status, new.location):
        return True
    # A prefix route for files also takes the path without its final slash.
    static = (x for x in evidence.server.walk() if x.name == "location" and not x.find("proxy_pass"))
    is_taken = any(each.args[-1] == evidence.path + "/" for each in static)
    if is_taken and new.is_served and not old.is_refusal:
        return _serves_as_at(evidence, evidence.path + "/missing")
    return is_taken and (new.is_refusal or _is_slash_redirect(evidence, new.status, new.location))


def _has_backend_of_fallback(evidence: Evidence) -> bool:
    """Whether Accord has forwarded the request as its location does for a missing file."""
    location = evidence.entered[-1]
    names = {each.args[-1] for each in location.find("try_files")}
    named = (each for each in evidence.server.find("location") if each.args[0] in names)
    has_backend = any(each.find("proxy_pass") for each in (*location.find("if"), *named))
    return has_backend and evidence.new.forwarded is not None


def _is_slash_redirect(evidence: Evidence, status: int, location: str) -> bool:
    last_segments = {each.rpartition("/")[2] for each in (evidence.path, evidence.trace.uri)}
    return status == 301 and location.partition("?")[0].endswith(tuple(f"/{x}/" for x in last_segments))


@_excuse("A protected path in other letter case", f"{RESPONSE}|header .*")
def _wider_protection(evidence: Evidence, aspect: str) -> bool:
    path = evidence.path
    if aspect != RESPONSE and (path == path.lower() or aspect == "header cache-control"):
        return False
    if evidence.new.reason == AMBIGUOUS_SPELLING:
        return True
    spellings = {path.lower(), path.lower().rstrip("/"), path.lower() + "/", path.rpartition(".")[0]}
    spellings |= {
        path.removesuffix("index.html"),
        path.removesuffix("/index.html"),
        path.removesuffix("/") + "/index.html",
    }
    spellings |= {path[: each.end()] for each in re.finditer(r"\.\w+(?=/)", path)}
    if path != path.lower() and evidence.internal_locations(path.lower()):
        return evidence.new.is_refusal  # A rewrite can keep the lower-case path away from that location.
    return evidence.new.is_refusal and any(_is_protected(evidence, each) for each in spellings - {"", path})


@_excuse("that matches a protected prefix only in other letter case")
def _protected_prefix(evidence: Evidence, _: str) -> bool:
    path = evidence.path
    prefixes = (x.args[-1] for x in evidence.server.walk() if x.name == "location" and x.args[0] != "=")
    matching = (each for each in prefixes if path.lower().startswith(each) and not path.startswith(each))
    return evidence.new.is_refusal and any(_is_protected(evidence, each + "other") for each in matching)


def _is_protected(evidence: Evidence, path: str) -> bool:
    """Whether a path is refused, if only for another method or without the client's headers."""
    stranger = replace(evidence, request=evidence.request._replace(headers=()))
    others = (x.at(path, method) for x in (evidence, stranger) for method in (evidence.request.method, "PUT"))
    return any(each.is_refused_by_rule or each.is_closed or _has_no_directory(each) for each in others)


def _has_no_directory(evidence: Evidence) -> bool:
    """Such a location becomes a fixed 404, which protects its path like a rule."""
    return evidence.lacks_file and not evidence.before_fallback[-1].inherited("root", "alias")


@_excuse("A URL with the same file or backend path as a protected one")
def _protected_target(evidence: Evidence, _: str) -> bool:
    if not evidence.new.is_refusal:
        return False
    # Accord does not repeat its warning for a file whose refusal it has cached.
    may_be_cached = bool(evidence.old.file) and evidence.new.status == 404
    return evidence.new.has_protected_target or (
        may_be_cached and evidence.ask_new_accord(evidence.request).has_protected_target
    )


@_excuse("A file that another server protects in a subdirectory")
def _file_of_another_server(evidence: Evidence, _: str) -> bool:
    if evidence.old.status != 200 or evidence.old.forwarded:
        return False
    servers = (x for x in evidence.directives.values() if x.name == "server" and x.is_block)
    elsewhere = (
        evidence.request._replace(host=host.replace("*", "x"), port=int(listen.args[0]), headers=())
        for server in servers
        if server is not evidence.server
        for listen in server.find("listen")
        for host in host_names(server) or ["unknown.test"]
    )
    others = (replace(evidence, request=each).at(evidence.trace.uri) for each in elsewhere)
    is_protected = any(
        each.is_refused_by_rule and each.before_fallback[-1].name == "location" for each in others
    )
    return is_protected and (evidence.new.is_refusal or bool(evidence.new.forwarded))


@_excuse("A trusted proxy that names no client", f"{RESPONSE}|backend header x-real-ip")
def _unknown_client(evidence: Evidence, aspect: str) -> bool:
    header = next((each.args[0] for each in evidence.server.inherited("real_ip_header")), "X-Real-IP")
    is_unknown = _is_trusted(evidence) and header not in dict(evidence.request.headers)
    return is_unknown and (aspect != RESPONSE or _is_kept_out_by_list(evidence))


@_excuse("A public client behind a private proxy that is not declared")
def _undeclared_proxy(evidence: Evidence, _: str) -> bool:
    headers = dict(evidence.request.headers)
    named = ", ".join(headers[each] for each in ("X-Forwarded-For", "X-Real-IP") if each in headers)
    is_public = any(not ip_address(each).is_loopback for each in named.split(", ") if each)
    return is_public and not _is_trusted(evidence) and _is_kept_out_by_list(evidence)


def _is_trusted(evidence: Evidence) -> bool:
    networks = (ip_network(each.args[0]) for each in evidence.server.inherited("set_real_ip_from"))
    return any(ip_address(evidence.request.client) in each for each in networks)


def _is_kept_out_by_list(evidence: Evidence) -> bool:
    return evidence.new.status in (401, 403) and any(each.name == "allow" for each in evidence.passed)


@_excuse("A POST for a missing file")
def _post_for_error_page(evidence: Evidence, _: str) -> bool:
    is_post = evidence.request.method == "POST" and evidence.new.status == 405
    return is_post and evidence.lacks_file and evidence.error_page is not None


@_excuse("The fallback page", "header cache-control")
def _fallback_is_revalidated(evidence: Evidence, aspect: str) -> bool:
    old, new = evidence.differences()[aspect]
    kept = [each for each in old if not each.startswith("max-age")]
    lookups = (
        each
        for each in (*evidence.passed, *evidence.server.walk())
        if each.name in ("try_files", "error_page", "rewrite")
    )
    is_fallback = any(evidence.trace.uri in each.args for each in lookups)
    return is_fallback and not evidence.new.forwarded and set(new) == {"no-cache", *kept}


@_excuse("A response after a login or `allow`", "header cache-control")
def _private_response(evidence: Evidence, aspect: str) -> bool:
    has_login = any(each.args != ("off",) for each in evidence.passed if each.name == "auth_basic")
    has_list = any(each.name == "allow" for each in evidence.passed)
    return (has_login or has_list) and "private" in evidence.differences()[aspect][1]


@_excuse("A refusal after `if`, or a redirect from a `map`", "header .*")
def _headers_of_conditional_response(evidence: Evidence, _: str) -> bool:
    if evidence.old.is_refusal and evidence.new.is_refusal:
        return any(each.name == "if" for each in evidence.entered)
    return _is_mapped(evidence)


@_excuse("A row of such a `map` in a refused location")
def _refusal_precedes_map(evidence: Evidence, _: str) -> bool:
    is_exact = any(x.args == ("=", evidence.path) for x in evidence.server.walk())
    neighbour = "/other/".join(evidence.path.rsplit("/", 1))  # No row matches it, but the location does.
    return (
        _is_mapped(evidence) and evidence.new.is_refusal and (is_exact or _is_protected(evidence, neighbour))
    )


def _is_mapped(evidence: Evidence) -> bool:
    return any(each.name == "return" and each.args[-1] == "$moved" for each in evidence.entered)


@_excuse("A missing script, image or other file")
def _missing_asset(evidence: Evidence, _: str) -> bool:
    is_fallback = evidence.lacks_file and evidence.trace.uri.endswith(".html")
    return evidence.path.lower().endswith((".png", ".txt")) and is_fallback and evidence.new.status == 404


@_excuse("A path with `//`, `..` or percent-encoding", "location|backend target|backend header x-target")
def _other_spelling(evidence: Evidence, aspect: str) -> bool:
    old, new = evidence.differences()[aspect]
    is_unusual = evidence.request.path != evidence.path or (aspect != "location" and "//" in old)
    return is_unusual and normal_path(f"/{old}") == normal_path(f"/{new}")


@_excuse("`$request_uri` in a condition", ".*")
def _normalised_condition(evidence: Evidence, _: str) -> bool:
    has_condition = any(x.name == "if" and "$request_uri" in x.args[0] for x in evidence.passed)
    if not has_condition or evidence.request.path == evidence.path:
        return False
    return evidence.at(evidence.path, evidence.request.method).trace.lines != evidence.trace.lines


@_excuse("`$host` in a header", "(backend )?header .*|location")
def _host_with_port(evidence: Evidence, aspect: str) -> bool:
    request, (old, new) = evidence.request, evidence.differences()[aspect]
    if aspect != "location":
        return (old, new) == (request.host, request.authority)
    forwarded = evidence.old.forwarded  # The backend builds its redirect from that header.
    has_bare_host = forwarded is not None and forwarded.headers["host"] == request.host
    return has_bare_host and new == old.replace(request.host, request.authority)


@_excuse("A redirect to the backend's own address", "location")
def _corrected_redirect(evidence: Evidence, _: str) -> bool:
    forwarded, request = evidence.old.forwarded, evidence.request
    if forwarded is None or forwarded.headers["host"] not in (forwarded.backend, "pool"):
        return False
    origin = f"{request.scheme}://{request.authority}/"
    return evidence.old.location.startswith(
        f"http://{forwarded.headers['host']}/"
    ) and evidence.new.location.startswith(origin)


@_excuse("to the site's own `http://` URL", "location")
def _redirect_keeps_https(evidence: Evidence, _: str) -> bool:
    old, request = evidence.old, evidence.request
    is_own_url = old.forwarded is not None and old.location.startswith(f"http://{request.host}/")
    is_upgraded = evidence.new.location == old.location.replace("http:", "https:", 1)
    return request.scheme == "https" and is_own_url and is_upgraded


@_excuse("An error of the proxy itself", "header cache-control")
def _error_is_not_stored(evidence: Evidence, aspect: str) -> bool:
    return evidence.new.is_refusal and evidence.differences()[aspect] == ([], ["no-store"])


@_excuse("It serves `a.html` for `/a`")
def _page_without_extension(evidence: Evidence, _: str) -> bool:
    if not evidence.lacks_file or evidence.new.forwarded or evidence.new.status != 200:
        return False
    page = evidence.path + ".html"
    return _serves_as_at(evidence, page) or evidence.at(page).old.status in (301, 308)


@_excuse("an index or the fallback for a directory")
def _index_of_directory(evidence: Evidence, _: str) -> bool:
    is_directory = evidence.path.endswith("/") or evidence.trace.uri.endswith("/")
    paths = [f"{evidence.path.rstrip('/')}/{each}" for each in ("index.html", "missing")]
    if evidence.trace.uri.endswith("/"):  # A rewrite may have led to the directory.
        paths.append(evidence.trace.uri + "index.html")
    return is_directory and evidence.lacks_file and any(_serves_as_at(evidence, each) for each in paths)


def _serves_as_at(evidence: Evidence, path: str) -> bool:
    """Whether Accord has served what nginx gives the same client for another path."""
    new, other = evidence.new, evidence.at(path).old
    if new.forwarded:
        return other.forwarded is not None and other.forwarded.backend == new.forwarded.backend
    return new.status == other.status == 200 and (new.file == other.file or evidence.request.method == "HEAD")


@_excuse("a method that nginx refuses for a file")
def _post_for_file(evidence: Evidence, _: str) -> bool:
    if not evidence.lacks_file or evidence.old.status != 405:
        return False
    # nginx looks for a file only with these methods, and the rules may single out either of them.
    methods = ("POST",) if evidence.request.method == "POST" else ("POST", "GET")
    return any(_is_like_missing(evidence, evidence.at(evidence.path + ".missing", each)) for each in methods)


def _is_like_missing(evidence: Evidence, missing: Evidence) -> bool:
    own, other = ({x for x in each.before_fallback if x.name == "location"} for each in (evidence, missing))
    if not own <= other:  # The location is only for this file.
        return evidence.new.forwarded is not None
    return missing.old.kind == evidence.new.kind


@_excuse("although an `if` that holds makes nginx skip it")
def _skipped_try_files(evidence: Evidence, _: str) -> bool:
    conditions = (each for each in evidence.before_fallback if each.name == "if")
    return evidence.lacks_file and any(each.parent.find("try_files") for each in conditions)


@_excuse("may withhold that file")
def _withheld_index(evidence: Evidence, _: str) -> bool:
    if not evidence.lacks_file or evidence.new.status not in (404, 405):
        return False
    page = evidence.at(evidence.path + ("index.html" if evidence.path.endswith("/") else ".html"))
    return not page.lacks_file and set(page.before_fallback) != set(evidence.before_fallback)
