"""Where Kubernetes' API server is, for backends that are services of a cluster."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Annotated, Final
from urllib.parse import urlsplit

from lb.config.kinds import Kind, Text, shown, wrong
from lb.config.section import File, Section, setting
from lb.http1.ip import client_ip

SECRETS: Final = "/var/run/secrets/kubernetes.io/serviceaccount"  # Of the pod that we are in.


class ApiServer(Kind):
    """The URL of an API server."""

    words = 'URL, like "https://10.0.0.1:6443"'

    def read(self, value: object) -> str:
        """Take one; without TLS only `kubectl proxy` is spoken to."""
        text = Text(empty=True).read(value)
        if text and not text.startswith(("https://", "http://")):
            raise wrong(f"{shown(text)} is no URL", "kubectl cluster-info names it")
        return text.rstrip("/")


class Kubernetes(Section):
    """One cluster."""

    noun = "[kubernetes]"

    server: Annotated[str, ApiServer()] | None = setting(
        None,
        "Its API server. Left out: the one of the cluster that this is a pod of.",
        "https://10.0.0.1:6443",
    )
    ca: File = setting(
        f"{SECRETS}/ca.crt", "A PEM file with whom its certificate is from.", "cluster-ca.crt"
    )
    token_file: File = setting(
        f"{SECRETS}/token",
        "A file with the token of a service account that may list and watch endpointslices; read"
        " anew each minute.",
        "cluster.token",
    )

    def warnings(self) -> Iterator[str]:
        """Warn if the bearer token would be sent to another machine without TLS."""
        if not self.server or not self.server.startswith("http://") or _is_loopback(self.server):
            return
        # Over http:// the token is sent whenever its file exists. A file that the config names may
        # appear later, or be visible only to the service.
        if os.path.exists(self.token_file) or self.token_file != f"{SECRETS}/token":
            yield (
                "kubernetes.server is a remote http:// URL, so the bearer token in"
                f" {self.token_file} is sent unencrypted and anyone on the network path can use it."
                " Use https://, or run `kubectl proxy` on 127.0.0.1"
            )


def _is_loopback(url: str) -> bool:
    try:
        host = urlsplit(url).hostname or ""
        return host.removesuffix(".") == "localhost" or client_ip(host).is_loopback
    except ValueError:
        return False  # Any other name may resolve to any address.
