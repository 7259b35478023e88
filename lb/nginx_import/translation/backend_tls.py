"""Translates `proxy_ssl_*` and `grpc_ssl_*`, the settings for TLS connections to a backend."""

import os
import re
from typing import Final

from lb.config.sections.upstreams import HOST_PLACEHOLDER
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import Table, without_empty
from lb.nginx_import.translation.forwarding import Forwarding

_FILES: Final = {"ca": "ssl_trusted_certificate", "cert": "ssl_certificate", "key": "ssl_certificate_key"}
_NO_FIXED_FILE: Final = re.compile(r"\$|^(data|engine|store):")


def backend_tls(forwarding: Forwarding, target: Directive, upstream: str, directory: str) -> Table:
    """
    Return the upstream's `tls` table.

    Args:
        upstream: The name of the `upstream` block, which is nginx's default for the server name, or "".
        directory: The directory to which relative file names refer.
    """
    verify = forwarding.setting("ssl_verify")
    if not verify:
        forwarding.report.changed(target, "Accord verifies the backend's certificate; see the upstream's tls")
    sends_name = forwarding.take("ssl_server_name")
    if sends_name and sends_name.args[0] == "off":
        forwarding.report.changed(sends_name, "Accord sends the server name, unless that is an address")
    uses_name = verify == "on" or forwarding.setting("ssl_server_name") == "on"
    tls: Table = {"verify": False} if verify == "off" else {}
    tls |= without_empty({"server_name": _server_name(forwarding, upstream if uses_name else "")})
    files = {key: _file(forwarding, name, directory) for key, name in _FILES.items()}
    if files["ca"] and verify != "off":
        tls["ca"] = files["ca"]
    if files["cert"] and files["key"]:
        tls |= {"cert": files["cert"], "key": files["key"]}
    return tls


def _server_name(forwarding: Forwarding, default: str) -> str:
    directive = forwarding.take("ssl_name")
    if directive is None or directive.args[0] == "$proxy_host":
        return default
    if directive.args[0] in ("$host", "$http_host", "$ssl_server_name"):
        return HOST_PLACEHOLDER
    if "$" in directive.args[0]:
        forwarding.report.lost(directive, "tls.server_name has no such placeholder")
        return default
    return directive.args[0]


def _file(forwarding: Forwarding, name: str, directory: str) -> str:
    directive = forwarding.take(name)
    if directive is None or not directive.args[0]:
        return ""
    if _NO_FIXED_FILE.search(directive.args[0]):
        forwarding.report.lost(directive, "the upstream's tls needs a fixed file")
        return ""
    return os.path.join(directory, directive.args[0])
