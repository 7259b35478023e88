"""
Recognises the differences on purpose.

Each test has the words with which docs/reference/nginx-import.md describes it, and must be as narrow.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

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


@_excuse("a directory without its final slash")
def _directory_without_slash(evidence: Evidence, _: str) -> bool:
    old, new = evidence.old, evidence.new
    if _is_slash_redirect(evidence, old.status, old.location):
        is_static = not evidence.entered[-1].find("proxy_pass", "return")
        return is_static and (new.is_refusal or _serves_as_at(evidence, evidence.path + "/missing"))
    return evidence.lacks_file and _is_slash_redirect(evidence, new.status, new.location)


def _is_slash_redirect(evidence: Evidence, status: int, location: str) -> bool:
    last_segments = {each.rpartition("/")[2] for each in (evidence.path, evidence.trace.uri)}
    return status == 301 and location.partition("?")[0].endswith(tuple(f"/{x}/" for x in last_segments))


@_excuse("A protected path in other letter case")
def _wider_protection(evidence: Evidence, _: str) -> bool:
    path = evidence.path
    spellings = {path.lower(), path.lower().rstrip("/"), path.lower() + "/", path.rpartition(".")[0]}
    spellings |= {path[: each.start()] for each in re.finditer("/", path)}
    return evidence.new.is_refusal and any(
        evidence.at(each, evidence.request.method).is_refused_by_rule for each in spellings - {"", path}
    )


@_excuse("A missing script or image")
def _missing_image(evidence: Evidence, _: str) -> bool:
    is_fallback = evidence.lacks_file and evidence.trace.uri.endswith(".html")
    return evidence.path.lower().endswith(".png") and is_fallback and evidence.new.status == 404


@_excuse("A path with `//`, `..` or percent-encoding", "location|backend target|backend header x-target")
def _other_spelling(evidence: Evidence, aspect: str) -> bool:
    old, new = (normal_path(f"/{each}") for each in evidence.differences()[aspect])
    return evidence.request.path != evidence.path and old == new


@_excuse("`$host` in a header", "(backend )?header .*")
def _host_with_port(evidence: Evidence, aspect: str) -> bool:
    return evidence.differences()[aspect] == (evidence.request.host, evidence.request.authority)


@_excuse("An error of the proxy itself", "header cache-control")
def _error_is_not_stored(evidence: Evidence, aspect: str) -> bool:
    return evidence.new.is_refusal and evidence.differences()[aspect] == ([], ["no-store"])


@_excuse("It serves `a.html` for `/a`")
def _page_without_extension(evidence: Evidence, _: str) -> bool:
    is_file = evidence.new.forwarded is None
    return is_file and evidence.lacks_file and _serves_as_at(evidence, evidence.path + ".html")


@_excuse("an index or the fallback for a directory")
def _index_of_directory(evidence: Evidence, _: str) -> bool:
    is_directory = evidence.path.endswith("/") or evidence.trace.uri.endswith("/")
    paths = (f"{evidence.path.rstrip('/')}/{each}" for each in ("index.html", "missing"))
    return is_directory and evidence.lacks_file and any(_serves_as_at(evidence, each) for each in paths)


def _serves_as_at(evidence: Evidence, path: str) -> bool:
    """Whether Accord has served what nginx gives the same client for another path."""
    new, other = evidence.new, evidence.at(path).old
    if new.forwarded:
        return other.forwarded is not None and other.forwarded.backend == new.forwarded.backend
    return new.status == other.status == 200 and (new.file == other.file or evidence.request.method == "HEAD")


@_excuse("It passes a POST for an existing file to the application")
def _post_for_file(evidence: Evidence, _: str) -> bool:
    if not evidence.lacks_file or evidence.old.status != 405:
        return False
    missing = evidence.at(evidence.path + ".missing", evidence.request.method).old
    return (missing.kind, missing.status) == (evidence.new.kind, evidence.new.status)


@_excuse("may withhold that file")
def _withheld_index(evidence: Evidence, _: str) -> bool:
    is_index = evidence.lacks_file and evidence.trace.uri == evidence.path + "index.html"
    return is_index and evidence.new.is_refusal and evidence.entered[-1] is not evidence.entered[1]
