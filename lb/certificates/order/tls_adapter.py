"""Makes `requests` verify servers as every other TLS client of Accord does."""

from pathlib import Path
from typing import Any

from requests.adapters import HTTPAdapter

from lb.net.tls import client_context


class TlsAdapter(HTTPAdapter):
    """
    Trusts the CAs in the file `ca`, or else the system's.

    It ignores a request's `verify`, which `requests` fills from REQUESTS_CA_BUNDLE or CURL_CA_BUNDLE.
    Those variables are meant for other programs, and must neither replace nor extend the trusted CAs.
    """

    def __init__(self, ca: str | None = None) -> None:
        self._context = client_context(ca_certs=Path(ca).read_bytes() if ca else None)
        super().__init__()

    def build_connection_pool_key_attributes(self, *args: Any, **kwargs: Any) -> Any:
        """Return a request's server, with the context as the only TLS setting."""
        server, _ = super().build_connection_pool_key_attributes(*args, **kwargs)
        return server, {"ssl_context": self._context}

    def proxy_manager_for(self, proxy: str, **settings: Any) -> Any:
        """Use the context for the connection to an HTTPS proxy too."""
        if proxy.lower().startswith("https:"):
            settings["proxy_ssl_context"] = self._context
        return super().proxy_manager_for(proxy, **settings)

    def cert_verify(self, *_args: Any, **_kwargs: Any) -> None:
        """Do nothing, because `requests` would add its own CAs to the context."""
