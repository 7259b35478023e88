"""
Finds the remark of an import that announces a difference.

A remark excuses only what it says. One that is not known here excuses nothing.
"""

from collections.abc import Callable

from lb.nginx_import.semantics.report import Remark, Severity
from lb.nginx_import.syntax.tree import Directive
from wire.generated_nginx.evidence import RESPONSE, Evidence

Test = Callable[[Evidence, str, Directive], bool]


def remark_about(evidence: Evidence, aspect: str) -> str:
    """Return words of a remark that explains the difference, and whose directive the request passes."""
    found = (
        words
        for remark in evidence.remarks
        for words, test in _ANNOUNCED.items()
        if words in _text(remark)
        and remark.directive in evidence.passed
        and test(evidence, aspect, remark.directive)
    )
    return next(found, "")


def _text(remark: Remark) -> str:
    return f"{remark.directive.name}: {remark.reason}"


def _own_header(_: Evidence, aspect: str, directive: Directive) -> bool:
    return aspect.endswith(f"header {directive.args[0].lower()}")


def _any_header(_: Evidence, aspect: str, __: Directive) -> bool:
    return aspect.startswith("header ")


def _header_of_block(evidence: Evidence, aspect: str, block: Directive) -> bool:
    return aspect.startswith("header ") and block in evidence.entered


def _header_of_fallback(evidence: Evidence, aspect: str, _: Directive) -> bool:
    return aspect.startswith("header ") and (evidence.has_fallen_back or evidence.lacks_file)


def _backend_redirect(evidence: Evidence, aspect: str, _: Directive) -> bool:
    return aspect == "location" and evidence.old.forwarded is not None


def _client_address(evidence: Evidence, aspect: str, _: Directive) -> bool:
    names_client = not {"X-Forwarded-For", "X-Real-IP"}.isdisjoint(dict(evidence.request.headers))
    return aspect == "backend header x-real-ip" and names_client


def _missing_file_is_refused(evidence: Evidence, aspect: str, _: Directive) -> bool:
    return aspect == RESPONSE and evidence.lacks_file and evidence.new.is_refusal


def _is_below_internal(evidence: Evidence, _: str, __: Directive) -> bool:
    return evidence.new.status == 404 and bool(evidence.internal_locations(evidence.path))


def _header_of_internal(evidence: Evidence, aspect: str, block: Directive) -> bool:
    is_refused = evidence.new.status == 404 and block in evidence.internal_locations(evidence.path)
    return aspect.startswith("header ") and is_refused


def _status_of_page(evidence: Evidence, aspect: str, page: Directive) -> bool:
    is_fixed = page is evidence.error_page and any(each.name == "return" for each in evidence.entered)
    return aspect == RESPONSE and is_fixed and evidence.old.status == 200 and not evidence.new.is_served


def _redirect_to_wildcard(evidence: Evidence, aspect: str, _: Directive) -> bool:
    return aspect == "location" and evidence.old.location.startswith("https://*.")


def _caching_of_redirect(evidence: Evidence, aspect: str, _: Directive) -> bool:
    return aspect == "header cache-control" and bool(evidence.old.location)


def _other_index(evidence: Evidence, _: str, index: Directive) -> bool:
    uri = evidence.trace.uri
    is_its_page = evidence.has_fallen_back and uri.rpartition("/")[2] in set(index.args) - {"index.html"}
    return evidence.lacks_file and (evidence.path.endswith("/") or uri.endswith("/") or is_its_page)


def _error_page_is_lost(evidence: Evidence, _: str, page: Directive) -> bool:
    is_lost = any(each.directive is page and each.severity is Severity.LOST for each in evidence.remarks)
    has_status = str(evidence.new.status) in page.args
    has_jumped = evidence.has_fallen_back or evidence.trace.uri == page.args[-1] != evidence.path
    return is_lost and (page is evidence.error_page or (has_jumped and has_status))


_ANNOUNCED: dict[str, Test] = {
    "so the header is not sent": _own_header,
    "Accord sets this header itself": _own_header,
    "these headers are not added": _header_of_block,
    "its files get the headers of the backend's location": _header_of_block,
    "its errors get the headers of its index page": _header_of_block,
    "below an internal location, its requests get 404": _is_below_internal,
    "expires: unused": _caching_of_redirect,
    "get the headers of both locations": _any_header,
    "the headers of the fallback page's location too": _any_header,
    "the fallback page gets the headers of this location too": _header_of_fallback,
    "gets its page without these headers": _header_of_fallback,
    "the headers of the failed request's location": _header_of_fallback,
    "the backend's redirects keep its own path": _backend_redirect,
    "also apply to missing files": _missing_file_is_refused,
    "a missing file gets 404": _missing_file_is_refused,
    "could forge X-Forwarded-For": _client_address,
    "trust different proxies": _client_address,
    "trusts other proxies than its server": _client_address,
    "can lack this lifetime": _caching_of_redirect,
    "gets 404 without the added headers": _header_of_internal,
    "not to its wildcard": _redirect_to_wildcard,
    "does not get 200": _status_of_page,
    "Accord uses only index.html": _other_index,
    "error_page": _error_page_is_lost,
}
