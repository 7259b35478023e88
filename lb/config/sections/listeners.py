"""The config schema of `[listener.NAME]`."""

from typing import Annotated

from pydantic import Field, field_validator, model_validator

from lb.config.sections.acme import Certificate
from lb.config.sections.plugin_sections import PluginEntry, SectionWithInternalFields
from lb.config.sections.proxy_headers import check_source_header, check_trusted_header
from lb.config.values.address_types import ListenAddress
from lb.config.values.ciphers import CipherList, check_cipher_selection
from lb.config.values.http_types import ErrorStatus, HeaderName, Network, UrlPath
from lb.config.values.quantities import ByteRate, Size
from lb.config.values.section import (
    Bool,
    File,
    NameStr,
    OneOrMany,
    PositiveSeconds,
    Seconds,
    Section,
    internal_field,
    setting,
)
from lb.config.values.value_errors import value_error
from lb.config.values.value_types import AcceptScalarAsList, Choice, Integer
from lb.net.quic_support import how_to_get_http3, missing_http3_reason

CONNECTIONS_MAX = 1_000_000
STREAMS_MAX = 4_096


class ListenerLimits(Section):
    """Limits on client connections and request sizes."""

    noun = "a listener's limits"

    connections: Annotated[int, Integer(1, CONNECTIONS_MAX)] = setting(
        10_000, "Maximum number of open client connections on this instance."
    )
    header_size: Annotated[int, Size(1024, 1 << 20)] = setting(
        32 * 1024, "Maximum total size of a request line and its headers. Larger requests get a 431 response."
    )
    header_count: Annotated[int, Integer(1, 10_000)] = setting(
        100, "Maximum number of headers in a request. Requests with more get a 431 response."
    )
    request_line_size: Annotated[int, Size(64, 1 << 20)] = setting(
        8 * 1024, "Maximum length of the request line. Longer requests get a 414 response."
    )
    concurrent_streams: Annotated[int, Integer(1, STREAMS_MAX)] = setting(
        128,
        "Maximum number of concurrent requests (streams) on one HTTP/2 or HTTP/3 client connection. A"
        " change applies to new connections.",
    )
    connections_per_client: Annotated[int, Integer(0, CONNECTIONS_MAX)] = setting(
        0,
        "Maximum number of open connections from one client IP address (for IPv6, from one /64"
        " network). Further connections get a 429"
        " response. 0 means no limit.",
    )
    body_rate_min: Annotated[int, ByteRate()] = setting(
        0,
        "Minimum average upload rate for a request body. A client that falls 5 seconds behind this rate gets"
        ' a 408 response. "0" means no minimum.',
    )


class ListenerTimeouts(Section):
    """Timeouts for client connections."""

    noun = "a listener's timeouts"

    header: PositiveSeconds = setting(
        10.0,
        "Time allowed for receiving a request's headers, counted from its first byte. Slower requests get a"
        " 408 response. This timeout also limits the wait for a TLS ClientHello.",
    )
    stall: PositiveSeconds = setting(
        30.0,
        "Maximum time without progress while reading a request body from the client or writing a"
        " response body to it.",
    )
    idle: PositiveSeconds = setting(
        75.0, "How long an idle keep-alive connection stays open between requests."
    )


class Listener(SectionWithInternalFields):
    """A listener, which accepts client connections on one or more addresses."""

    noun = "a listener"

    address: Annotated[list[Annotated[str, ListenAddress()]], AcceptScalarAsList(), Field(min_length=1)] = (
        setting(..., "Address to listen on, or a list of addresses.", "0.0.0.0:8080")
    )
    protocol: Annotated[str, Choice(("http", "tcp"))] = setting(
        "http",
        'With "tcp", the listener relays each connection to a backend without parsing it, for protocols such'
        " as PostgreSQL, MySQL, SSH and MQTT. If a TCP listener also has `tls`, it terminates TLS and relays"
        " the decrypted data.",
    )
    allow: OneOrMany[Annotated[str, Network()]] = setting(
        [],
        'Clients that may connect to a TCP listener: networks, IP addresses, or "unix". By default, all'
        " clients are allowed.",
        ["10.0.0.0/8"],
    )
    upstream: NameStr | None = setting(
        None, "Default upstream, which receives the requests that match no route.", "app"
    )
    tls: OneOrMany[Certificate] = setting(
        [],
        "Enable TLS with these certificates. Accord selects a certificate by server name (SNI), and uses the"
        " first certificate as the default. Certificates are reloaded when their files change. With `tls ="
        " true`, the listener uses only the certificates of its sites.",
        {"cert": "example.pem", "key": "example.key"},
        {"acme": ["example.com"]},
    )
    tls_min: Annotated[str, Choice(("1.2", "1.3"))] = setting("1.2", "Minimum TLS version.")
    tls_ciphers: OneOrMany[Annotated[str, CipherList()]] = setting(
        [],
        "Cipher suites for TLS 1.2, in order of preference and in OpenSSL's syntax. By default, only suites"
        " with ECDHE and either AES-GCM or ChaCha20 are enabled. CBC suites are disabled. TLS 1.3 is not"
        " affected.",
        ["ECDHE+AESGCM", "ECDHE+CHACHA20", "ECDHE-RSA-AES128-SHA256"],
    )
    client_auth: Annotated[str, Choice(("none", "request", "require"))] = setting(
        "none",
        'Client certificate authentication (mTLS): "none" disables it, "request" makes a'
        ' certificate optional, and "require" makes it mandatory. The certificate\'s subject and'
        " subject alternative names are sent to backends in the X-Client-Cert-Subject and"
        ' X-Client-Cert-SAN headers. If any sites or routes require a certificate, "request" asks for one'
        " only for their host names.",
    )
    client_ca: File | None = setting(
        None,
        "CA certificates (PEM file) for verifying client certificates. Accord sends their names to every"
        " client that it asks for a certificate, unless the names exceed 30 kB.",
        "clients-ca.pem",
    )
    pass_client_cert: Bool = setting(
        True, "Send the whole verified client certificate to backends in the Client-Cert header (RFC 9440)."
    )
    ready_path: Annotated[str, UrlPath()] | None = setting(
        None,
        "URL path of a readiness check that Accord answers itself on this listener. It returns 503"
        " once shutdown begins.",
        "/-/ready",
    )
    trusted_proxies: OneOrMany[Annotated[str, Network()]] | None = setting(
        None,
        "Proxies that may report the client's address and scheme: networks, IP"
        ' addresses, or "unix" for clients on a Unix socket. `[]` declares that no proxy is in front, so'
        " `allow` and `exempt` ignore forwarding headers.",
        ["10.0.0.0/8", "::1"],
    )
    trusted_proxies_file: OneOrMany[File] = setting(
        [],
        "Files that add to trusted_proxies, with one network or IP address on each line (at most 10,000)."
        " Comments start with `#` or `;`. Changes apply within seconds, without a reload. If a file becomes"
        " empty or invalid, Accord keeps its last valid list.",
        "cdn-networks.txt",
    )
    client_ip_header: Annotated[str, HeaderName()] | None = setting(
        None,
        "The only header from which Accord reads the client's address in requests from trusted proxies."
        " By default, Accord reads X-Forwarded-For, and a request without the header has an unknown client.",
        "CF-Connecting-IP",
    )
    scheme_header: Annotated[str, HeaderName()] | None = setting(
        None,
        "Header in which trusted proxies report the client's scheme, instead of X-Forwarded-Proto.",
        "CloudFront-Forwarded-Proto",
    )
    scheme: Annotated[str, Choice(("http", "https"))] | None = setting(
        None, "Scheme of all requests from trusted proxies, for a proxy that reports none.", "https"
    )
    trusted_headers: OneOrMany[Annotated[str, HeaderName()]] = setting(
        [],
        "Identity headers that Accord accepts from trusted proxies, and removes from all other requests."
        " List a header only if the proxy always overwrites it.",
        ["Remote-User", "X-Forwarded-Host"],
    )
    proxy_protocol: Bool = setting(
        False,
        "Require a PROXY protocol header (version 1 or 2) at the start of each connection, before any TLS"
        " handshake. Only the addresses in trusted_proxies can then connect.",
    )
    http2: Bool = setting(
        True,
        "Enable HTTP/2 for clients. With TLS, HTTP/2 is negotiated by ALPN. Without TLS, clients must use"
        " prior knowledge (h2c).",
    )
    http2_age_max: Seconds = setting(
        0.0,
        "Maximum age of a client's HTTP/2 connection, less up to 20% of random jitter. Accord then asks the"
        ' client to reconnect (GOAWAY), and lets its requests finish. `"0s"` means no limit.',
        "30m",
    )
    http3: Bool = setting(
        False,
        "Also serve HTTP/3, on UDP at the same addresses, and advertise it in the Alt-Svc header. This"
        " requires tls, and an installation that includes HTTP/3. HTTP/3 support is experimental.",
    )
    http3_port: Annotated[int, Integer(1, 65535)] | None = setting(
        None,
        "UDP port to advertise in the Alt-Svc header. Set it if clients reach this listener through a"
        " different port, for example because of a container's port mapping.",
        443,
    )
    limits: ListenerLimits = setting(ListenerLimits(), "Limits on client connections and request sizes.")
    timeouts: ListenerTimeouts = setting(ListenerTimeouts(), "Timeouts for client connections.")

    plugins: OneOrMany[PluginEntry] = setting(
        [], "Plugins that run, in this order, for every request on this listener.", ["request_id"]
    )
    error_pages: dict[Annotated[str, ErrorStatus()], File] = setting(
        {},
        "Custom HTML pages, by status code, for the errors that Accord generates itself. A page"
        " can use the placeholders {status}, {reason}, {id} (the request ID in the access log),"
        " {upstream} and {detail}.",
        {"502": "down.html", "503": "down.html", "504": "down.html"},
    )
    replace_errors: OneOrMany[Annotated[int, Integer(400, 599)]] = setting(
        [],
        "Status codes for which Accord replaces a backend's own response with the page from error_pages.",
        [502, 503],
    )
    pages: dict[str, dict[str, str]] = internal_field({}, "*pages")

    @property
    def trusts_proxies(self) -> bool:
        """Whether the listener has trusted proxies, in the config or in a file."""
        return bool(self.trusted_proxies or self.trusted_proxies_file)

    @field_validator("tls", mode="before")
    @classmethod
    def _check_tls_flag(cls, value: object) -> object:
        """Reject `true`, which the expansion of sites has replaced if there are any certificates."""
        if value in (True, "true"):
            raise value_error(
                "tls = true takes the certificates from sites, but no site has one for this listener",
                'add a [site.NAME], or write tls = { cert = "example.pem", key = "example.key" }',
            )
        return [] if value in (False, "false") else value

    @model_validator(mode="after")
    def _check_error_pages(self) -> Listener:
        for status in self.replace_errors:
            if str(status) not in self.error_pages:
                raise value_error(
                    f"error_pages has no page for {status}",
                    f'add {status} = "{status}.html" to error_pages',
                    at=("replace_errors",),
                )
        return self

    @model_validator(mode="after")
    def _check_streams(self) -> Listener:
        if (
            not (self.http2 or self.http3)
            and self.limits.concurrent_streams != ListenerLimits().concurrent_streams
        ):
            raise value_error(
                "concurrent_streams has no effect while http2 is false",
                "remove one of them",
                at=("limits", "concurrent_streams"),
            )
        return self

    @model_validator(mode="after")
    def _check_http3(self) -> Listener:
        if not self.http3 and self.http3_port is not None:
            raise value_error(
                "http3_port has no effect without http3", "remove it, or set http3 = true", at=("http3_port",)
            )
        if self.http3 and self.protocol == "http" and (problem := self._http3_problem()):
            raise value_error(*problem, at=("http3",))
        return self

    def _http3_problem(self) -> tuple[str, str] | None:
        """Return why this listener cannot serve HTTP/3 and how to fix that, or None."""
        if not self.tls:
            return "http3 requires tls, because HTTP/3 is always encrypted", "add tls"
        if self.client_auth != "none":
            return (
                "HTTP/3 does not verify client certificates, so its clients would bypass client_auth",
                "remove http3, or use a separate listener for client_auth",
            )
        if self.proxy_protocol:
            return (
                "HTTP/3 has no PROXY protocol, so its clients would bypass the proxy in front",
                "remove http3, and let that proxy serve HTTP/3",
            )
        if all(address.startswith("unix:") for address in self.address):
            return "http3 has no effect on a Unix socket", "remove http3, or add an IP address"
        if reason := missing_http3_reason():
            return reason, f"remove http3, or {how_to_get_http3(reason)}"
        return None

    @model_validator(mode="after")
    def _check_ciphers(self) -> Listener:
        if self.tls_ciphers:
            check_cipher_selection(self.tls_ciphers, self.tls_min)
        return self

    @model_validator(mode="after")
    def _check_proxy_protocol(self) -> Listener:
        if self.proxy_protocol and not self.trusts_proxies:
            raise value_error(
                "proxy_protocol requires trusted_proxies; otherwise every connection is rejected",
                'add trusted_proxies = ["10.0.0.0/8"]',
                at=("proxy_protocol",),
            )
        return self

    @model_validator(mode="after")
    def _check_proxy_headers(self) -> Listener:
        for key in ("client_ip_header", "scheme_header", "scheme", "trusted_headers"):
            if getattr(self, key) and not self.trusts_proxies:
                raise value_error(
                    f"{key} has no effect without trusted_proxies",
                    'add the networks of the proxy in front, such as trusted_proxies = ["10.0.0.0/8"]',
                    at=(key,),
                )
        if self.scheme and self.scheme_header:
            raise value_error(
                "scheme_header has no effect while scheme is set", "remove one of them", at=("scheme_header",)
            )
        check_source_header("client_ip_header", self.client_ip_header)
        check_source_header("scheme_header", self.scheme_header)
        for name in self.trusted_headers:
            check_trusted_header(name, sets_client_cert=self.client_auth != "none" and self.pass_client_cert)
        return self

    @model_validator(mode="after")
    def _check_tls(self) -> Listener:
        if not self.tls:
            for key in ("tls_min", "tls_ciphers", "client_auth", "client_ca", "pass_client_cert"):
                if getattr(self, key) != type(self).model_fields[key].default:
                    raise value_error(f"{key} has no effect without tls", "add tls", at=(key,))
        elif self.client_auth != "none" and self.client_ca is None:
            raise value_error(
                "client_auth requires client_ca to verify client certificates",
                'add client_ca = "clients-ca.pem"',
                at=("client_auth",),
            )
        elif self.client_auth == "none" and self.client_ca is not None:
            raise value_error(
                'client_ca has no effect while client_auth is "none"',
                'add client_auth = "require"',
                at=("client_ca",),
            )
        elif self.client_auth == "none" and not self.pass_client_cert:
            raise value_error(
                'pass_client_cert has no effect while client_auth is "none"',
                "remove it",
                at=("pass_client_cert",),
            )
        return self
