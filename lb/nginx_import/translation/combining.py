"""Makes one route of two locations: the one that serves files, and the one that gets the missing files."""

from dataclasses import replace

from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import Table
from lb.nginx_import.translation.fallbacks import FileSearch
from lb.nginx_import.translation.header_rules import HeaderRules
from lb.nginx_import.translation.plans import Plan


def with_fallback(
    search: FileSearch, own: Plan, other: Plan, mount: tuple[Table, ...], report: ImportReport
) -> Plan:
    """
    Return the plan `own` for files, with the plan `other` for missing ones. Raises UntranslatableError.

    `mount` has the plugins that turn a request's path into the path within the directory.
    """
    own = with_checks(search.directive, own, other)
    if other.backend is None:
        return _with_page_headers(search.directive, _with_page(search, own, other, mount), other, report)
    if other.scripts:
        has_same_path = other.rewrites == mount
    else:
        has_same_path = other.rewrites == own.rewrites and not mount and not search.fallback.startswith("/")
    if not has_same_path:
        raise UntranslatableError(search.directive, "its fallback gets another path than its files")
    plan = with_backend(search.directive, own, other, report)
    is_fixed = other.scripts is not None and other.scripts.patterns == (f"={other.fallback}",)
    if other.scripts and not is_fixed and search.fallback.startswith("/"):
        script = within_mount(search, mount)
        return replace(plan, fallback=script).running((f"={script}",))
    return plan


def joined_guards(own: Plan, other: Plan) -> tuple[Table, ...]:
    """Return the guards for requests that pass both locations."""
    return (*(each for each in own.guards if each not in other.guards), *other.guards)


def with_checks(directive: Directive, own: Plan, other: Plan) -> Plan:
    """Return `own` with the rate limits of `other`. Raises UntranslatableError if that has further rules."""
    checks = tuple(each for each in other.guards if each not in own.guards)
    has_redirects = any(each not in own.redirects for each in other.redirects)
    if has_redirects or any(each["use"] != "rate_limit" for each in checks):
        raise UntranslatableError(directive, "its fallback has rules that its files do not have")
    return replace(own, guards=checks + own.guards)


def with_backend(directive: Directive, own: Plan, other: Plan, report: ImportReport) -> Plan:
    """Return `own` with the backend of `other`. Only the files keep the Cache-Control of `own`."""
    assert own.files, "internal error: the plan has no files"
    rest = tuple(each for each in own.headers.response if not each.is_cache_control)
    common = {each for each in own.headers.response if each in other.headers.response}
    if {*rest, *common} != set(other.headers.response):
        report.changed(directive, "the files and the backend's responses get the headers of both locations")
    only_own = tuple(each for each in own.headers.response if each not in common)
    return replace(
        own,
        files=own.files._replace(
            cache_control=", ".join(_caching(replace(own, headers=HeaderRules(response=only_own))))
        ),
        backend=other.backend,
        fallback=other.fallback,
        headers=replace(other.headers, response=rest).adding(*other.headers.response),
        compresses=own.compresses or other.compresses,
    )


def within_mount(search: FileSearch, mount: tuple[Table, ...]) -> str:
    """Return the fallback's path within the route's directory. Raises UntranslatableError."""
    prefix = str(mount[0].get("strip_prefix", "?")) if mount else ""
    if not search.fallback.startswith(prefix + "/"):
        raise UntranslatableError(search.directive, "its fallback is outside the directory of the alias")
    return search.fallback.removeprefix(prefix)


def _with_page(search: FileSearch, own: Plan, other: Plan, mount: tuple[Table, ...]) -> Plan:
    is_same_directory = own.files and other.files and own.files.directory == other.files.directory
    if search.fallback.startswith("@") or not is_same_directory or other.rewrites != mount:
        raise UntranslatableError(search.directive, "its fallback is in another directory")
    page = within_mount(search, mount)
    return replace(own, fallback=page + "index.html" if page.endswith("/") else page)


def _with_page_headers(directive: Directive, own: Plan, page: Plan, report: ImportReport) -> Plan:
    """Add the headers of the fallback page's location. The page must not lose one that protects it."""
    added = [x for x in page.headers.response if x not in own.headers.response and not x.is_cache_control]
    if added:
        report.changed(directive, "the other files get the headers of the fallback page's location too")
    elif any(each not in page.headers.response for each in own.headers.response):
        report.changed(directive, "the fallback page gets the headers of this location too")
    if _caching(page) not in ([], ["no-cache"]):
        report.changed(directive, "the fallback page is sent with Cache-Control: no-cache")
    return replace(own, headers=own.headers.adding(*added))


def _caching(plan: Plan) -> list[str]:
    """Return the values of Cache-Control for a plan's files."""
    added = (each.value for each in plan.headers.response if each.is_cache_control)
    return [each for each in (plan.files.cache_control if plan.files else "", *added) if each]
