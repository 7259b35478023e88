"""Makes one route of two locations: the one that serves files, and the one that gets the missing files."""

from dataclasses import replace

from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import Table
from lb.nginx_import.translation.fallbacks import FileSearch
from lb.nginx_import.translation.plans import Plan


def with_fallback(search: FileSearch, own: Plan, other: Plan, mount: tuple[Table, ...]) -> Plan:
    """
    Return the plan `own` for files, with the plan `other` for missing ones. Raises UntranslatableError.

    `mount` has the plugins that turn a request's path into the path within the directory.
    """
    own = with_checks(search.directive, own, other)
    if other.backend is None:
        return _with_page(search, own, other, mount)
    if other.scripts:
        has_same_path = other.rewrites == mount
    else:
        has_same_path = other.rewrites == own.rewrites and not mount and not search.fallback.startswith("/")
    if not has_same_path:
        raise UntranslatableError(search.directive, "its fallback gets another path than its files")
    plan = with_backend(own, other)
    is_fixed = other.scripts is not None and other.scripts.patterns == (f"={other.fallback}",)
    if other.scripts and not is_fixed and search.fallback.startswith("/"):
        script = within_mount(search, mount)
        return replace(plan, fallback=script).running((f"={script}",))
    return plan


def with_checks(directive: Directive, own: Plan, other: Plan) -> Plan:
    """Return `own` with the rate limits of `other`. Raises UntranslatableError if that has further rules."""
    checks = tuple(each for each in other.guards if each not in own.guards)
    has_redirects = any(each not in own.redirects for each in other.redirects)
    if has_redirects or any(each["use"] != "rate_limit" for each in checks):
        raise UntranslatableError(directive, "its fallback has rules that its files do not have")
    return replace(own, guards=checks + own.guards)


def with_backend(own: Plan, other: Plan) -> Plan:
    """Return `own` with the backend of `other`. Only the files keep the Cache-Control of `own`."""
    assert own.files, "internal error: the plan has no files"
    caching = [each.value for each in own.headers.response if each.is_cache_control]
    rest = tuple(each for each in own.headers.response if not each.is_cache_control)
    return replace(
        own,
        files=own.files._replace(cache_control=", ".join(filter(None, (own.files.cache_control, *caching)))),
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
