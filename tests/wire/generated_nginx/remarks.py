"""Finds the remark of an import that announces a difference."""

from lb.nginx_import.semantics.report import Remark, Severity
from wire.generated_nginx.evidence import RESPONSE, Evidence


def remark_about(evidence: Evidence, aspect: str) -> Remark | None:
    """Return a remark about a directive that the request passes, and that can cause the difference."""
    passed = (each for each in evidence.remarks if each.directive in evidence.passed)
    return next((each for each in passed if _can_cause(each, evidence, aspect)), None)


def _can_cause(remark: Remark, evidence: Evidence, aspect: str) -> bool:
    name, args = remark.directive.name, remark.directive.args
    header = args[0].lower() if args else ""
    # A rule that is listed as lost, although a request reaches it, is a fault.
    is_missing = remark.severity is Severity.CHANGED and aspect == RESPONSE and evidence.new.status == 404
    causes = {
        "add_header": aspect == f"header {header}",
        "expires": aspect == "header cache-control",
        "proxy_set_header": aspect == f"backend header {header}",
        "error_page": evidence.has_fallen_back
        and (remark.directive is evidence.error_page or str(evidence.new.status) in args[:-1]),
        "index": evidence.path.endswith("/") and evidence.lacks_file,
        "try_files": is_missing and evidence.lacks_file,
        "location": is_missing and evidence.lacks_file,
    }
    return causes.get(name, False)
