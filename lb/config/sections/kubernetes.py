"""Schema of `[kubernetes]`: access to the API server for service discovery."""

import os
from typing import Annotated, Final
from urllib.parse import urlsplit

from lb.config.values.addresses import is_http_url
from lb.config.values.section import File, Section, setting
from lb.config.values.value_errors import quote_value, value_error
from lb.config.values.value_types import Text, ValueType
from lb.net.ip import parse_client_ip

ACCOUNT_DIR: Final = "/var/run/secrets/kubernetes.io/serviceaccount"  # mounted in each pod


class ApiServerUrl(ValueType):
    """The URL of an API server."""

    description = 'URL, such as "https://10.0.0.1:6443"'

    def parse(self, value: object) -> str:
        """Parse the URL. Plain http:// is meant for `kubectl proxy`."""
        text = Text(allow_empty=True).parse(value)
        if text and not (text.startswith(("https://", "http://")) and is_http_url(text)):
            raise value_error(
                f"{quote_value(text)} is not an http:// or https:// URL",
                "`kubectl cluster-info` prints the URL of the API server",
            )
        if "?" in text or "#" in text or "@" in urlsplit(text).netloc:
            raise value_error(
                "the URL of the API server must not have a user name, a query or a fragment",
                "remove that part; Accord authenticates with token_file",
            )
        return text.rstrip("/")


class Kubernetes(Section):
    """Access to the Kubernetes API, for discovering kubernetes:// backends."""

    noun = "[kubernetes]"

    server: Annotated[str, ApiServerUrl()] | None = setting(
        None,
        "URL of the Kubernetes API server. In a pod, the default is the API server of the pod's cluster.",
        "https://10.0.0.1:6443",
    )
    ca: File = setting(
        f"{ACCOUNT_DIR}/ca.crt", "CA certificates (PEM file) for verifying the API server.", "cluster-ca.crt"
    )
    token_file: File = setting(
        f"{ACCOUNT_DIR}/token",
        "File that contains the token of a service account with permission to list and watch"
        " EndpointSlices. It is read again every minute.",
        "cluster.token",
    )

    def sends_token_unencrypted(self) -> bool:
        """Whether the bearer token would be sent to another machine without TLS."""
        if not self.server or not self.server.startswith("http://") or _is_loopback(self.server):
            return False
        # Over http:// the token is sent whenever its file exists. A file that the config names may
        # appear later, or be visible only to the service.
        return os.path.exists(self.token_file) or self.token_file != f"{ACCOUNT_DIR}/token"


def _is_loopback(url: str) -> bool:
    try:
        host = urlsplit(url).hostname or ""
        return host.removesuffix(".") == "localhost" or parse_client_ip(host).is_loopback
    except ValueError:
        return False  # Any other name may resolve to any address.
