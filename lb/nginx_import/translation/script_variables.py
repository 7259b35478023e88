"""Translates `fastcgi_param`. nginx sends only these variables, whereas Accord has a standard set."""

import re
from typing import Final

from lb.nginx_import.semantics.processing import Processing
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.semantics.values import Variable, literal
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.headers import OWN_REQUEST_HEADERS

# Accord sets these variables itself. The values are nginx's usual ways to get the same result.
_OWN_VARIABLES: Final = {
    "SCRIPT_FILENAME": r".*",  # It decides which scripts run, so it has its own translation.
    "SCRIPT_NAME": r"\$(fastcgi_script_name|(document_)?uri)",
    "QUERY_STRING": r"\$args",
    "REQUEST_METHOD": r"\$request_method",
    "REQUEST_URI": r"\$request_uri",
    "REQUEST_SCHEME": r"\$scheme",
    "CONTENT_TYPE": r"\$(http_)?content_type",
    "CONTENT_LENGTH": r"\$(http_)?content_length",
    "DOCUMENT_URI": r"\$(document_)?uri",
    "DOCUMENT_ROOT": r"\$(document|realpath)_root",
    "PATH_INFO": r"\$fastcgi_path_info",
    "PATH_TRANSLATED": r"\$(document|realpath)_root\$fastcgi_(path_info|script_name)",
    "GATEWAY_INTERFACE": r"CGI/1\.1",
    "SERVER_SOFTWARE": r"nginx.*",
    "SERVER_PROTOCOL": r"\$server_protocol",
    "SERVER_ADDR": r"\$server_addr",
    "SERVER_PORT": r"\$server_port",
    "SERVER_NAME": r"\$(server_name|host|http_host)",
    "HTTPS": r"\$https",
    "REMOTE_ADDR": r"\$remote_addr",
    "REMOTE_PORT": r"\$remote_port",
    "REMOTE_USER": r"\$remote_user",
    "REDIRECT_STATUS": r"200",
    "HTTP_PROXY": r"",
    "HTTP_HOST": r"\$(http_)?host(\$is_request_port\$request_port)?",
    **{
        "HTTP_" + name.upper().replace("-", "_"): OWN_REQUEST_HEADERS[name]
        for name in ("x-real-ip", "x-forwarded-for", "x-forwarded-proto", "x-forwarded-host")
    },
}
# fastcgi.env refuses these.
_RESERVED: Final = ("DOCUMENT_ROOT", "PATH_TRANSLATED", "CONTENT_LENGTH")


def script_environment(
    state: Processing, parameters: dict[str, Directive], root: str, report: ImportReport
) -> dict[str, str]:
    """Return `fastcgi.env` for the scripts in `root`. Raises UntranslatableError."""
    environment: dict[str, str] = {}
    for name, parameter in parameters.items():
        text = literal(state.variables.loose_value(parameter.args[1]))
        if _is_usual(state, name, parameter.args[1]) or (name, text) == ("DOCUMENT_ROOT", root):
            continue
        if text is not None and name not in _RESERVED:
            if text or parameter.args[2:] != ("if_not_empty",):
                environment[name] = text
        elif name in _OWN_VARIABLES:
            report.changed(parameter, "Accord sets this variable itself; behind a proxy, set trusted_proxies")
        elif name.startswith("HTTP_"):
            raise UntranslatableError(parameter, "without this value, a client could forge the variable")
        else:
            report.lost(parameter, "fastcgi.env has only fixed values")
    return environment


def _is_usual(state: Processing, name: str, written: str) -> bool:
    usual = _OWN_VARIABLES.get(name, re.escape(f"${name.lower()}") if name.startswith("HTTP_") else None)
    value = state.variables.loose_value(written)
    expanded = "".join(f"${each.name}" if isinstance(each, Variable) else str(each) for each in value)
    return usual is not None and any(re.fullmatch(usual, each) for each in (written, expanded))
