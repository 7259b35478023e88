"""
The CLI's admin API client: finds the instance, sends requests and maps errors to exit codes.

It uses `plain_http` to keep startup fast. It never retries automatically: writes are safe to
repeat, but the user or script should know when that happens.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode, urlsplit

import click

from lb import __version__
from lb.cli.admin_address import DEFAULT_ADMIN, Named, named_by_config
from lb.cli.http_client import HttpConnection, NotHttpError, connect
from lb.cli.options import QUERY, said
from lb.errors import ExitCode, OperatorError, UsageError
from lb.support.safe_open import read_named
from lb.support.sanitize import printable

if TYPE_CHECKING:
    import socket
    import ssl
    from http.client import HTTPResponse

# Write options that are sent as headers.
HEADERS = {"if_match": "If-Match", "idempotency_key": "Idempotency-Key"}
SECONDS_MAX = 15.0  # Response timeout. A reload, or a write without a quorum, takes up to 5 s.
ANSWER_BYTES_MAX = 64 * 1024 * 1024
TOKEN_BYTES_MAX = 4096

Query = Mapping[str, object]  # False, empty and None values are omitted.


class UnreachableError(OperatorError):
    """The instance cannot be reached, or does not accept this client."""

    exit_status = ExitCode.UNREACHABLE


class ProblemError(OperatorError):
    """An RFC 9457 problem response from the admin API, with the matching `exit_status`."""

    def __init__(self, status: int, problem: dict[str, Any]) -> None:
        detail = printable(str(problem.get("detail") or f"the admin API returned status {status}"))
        # Only config errors have the multi-line `text` field.
        super().__init__(problem.get("text") or detail, printable(str(problem.get("hint") or "")))
        self.status = status
        self.problem = problem
        self.code = str(problem.get("code", ""))
        self.exit_status = (
            ExitCode.LOCK_HELD if self.code == "lock-held" else exit_status_of(status)
        )


class UnknownOutcomeError(OperatorError):
    """A write was sent but got no response, so it may or may not have been applied."""

    exit_status = ExitCode.UNKNOWN_OUTCOME


class Said(dict[str, Any]):
    """
    A JSON response object in which a missing key raises UnreachableError.

    A missing key means that the server runs another version, or is not Accord.
    """

    address = ""

    def __missing__(self, name: str) -> Any:
        raise UnreachableError(
            f'the response from {self.address} has no field "{name}"',
            "check the address; if the instance runs another version of Accord, use that"
            " version's `lb`",
        )


@dataclass(frozen=True, slots=True)
class Answer:
    """A successful admin API response: its status and parsed JSON body."""

    status: int
    plain: Any


def exit_status_of(status: int) -> ExitCode:
    """Return the exit code for an HTTP error status from the admin API."""
    match status:
        case 400 | 413 | 415:
            return ExitCode.USAGE
        case 401 | 403 | 429:
            return ExitCode.UNREACHABLE
        case 409 | 412 | 503:
            return ExitCode.REFUSED
        case 422:
            return ExitCode.INVALID_CONFIG
        case 504:
            return ExitCode.UNKNOWN_OUTCOME
        case _:
            return ExitCode.FAILURE


@dataclass(frozen=True, slots=True)
class Admin:
    """
    A client for one instance's admin API. `address` is `host:port` or `unix:/path`.

    With TLS, the server is verified against `ca`, $LB_CA or the system's CAs. If the address comes
    from the local config file, `own_cert` pins the server's certificate, and host names are not
    checked.
    """

    address: str
    secure: bool = False
    own_cert: str = ""
    ca: str = ""
    base: str = ""  # Path prefix, if the API is behind a proxy.

    def get(self, path: str, **query: object) -> Answer:
        return self.ask("GET", path, query=query)

    def ask(
        self,
        method: str,
        path: str,
        body: dict[str, Any] | None = None,
        *,
        query: Query | None = None,
        headers: dict[str, str] | None = None,
        seconds: float = SECONDS_MAX,
    ) -> Answer:
        """
        Send one request and return the response. `seconds` is the socket timeout.

        Raises:
            ProblemError: The response has an error status.
            UnreachableError: The connection failed, a GET got no response, or the server is not
                Accord.
            UnknownOutcomeError: A write was sent but got no response.
        """
        target = _target(path, query or {})
        status, plain = self._exchange(method, target, body, headers or {}, seconds)
        if status >= 400:
            problem = plain if isinstance(plain, dict) else {}
            raise ProblemError(status, problem)
        return Answer(status, plain)

    def readiness(self, seconds: float = SECONDS_MAX) -> tuple[bool, str]:
        """Return whether the instance is ready and, if not, the reason."""
        status, plain = self._exchange("GET", "/readyz", None, {}, seconds)
        if status in (401, 403, 429):  # Waiting would not fix an access error.
            raise ProblemError(status, plain if isinstance(plain, dict) else {})
        reason = plain.get("reason", "") if isinstance(plain, dict) else ""
        return status == 200, str(reason)

    @contextmanager
    def stream(
        self, path: str, query: Query, headers: dict[str, str], silence: float
    ) -> Iterator[HTTPResponse]:
        """Open an event stream. `silence` is the read timeout, in seconds."""
        from http.client import HTTPConnection, HTTPException  # noqa: PLC0415 - see `plain_http`

        sent = {**_headers(), "Accept": "text/event-stream", **headers}
        name = "localhost" if self.address.startswith("unix:") else self.address
        with closing(HTTPConnection(name)) as connection:
            connection.sock = self._connected(silence)
            try:
                connection.request("GET", self.base + _target(path, query), headers=sent)
                response = connection.getresponse()
            except (OSError, HTTPException) as error:
                raise self._lost("GET", error) from None
            if response.status >= 400:
                plain = _parse(response.read(ANSWER_BYTES_MAX), self.address)
                raise ProblemError(response.status, plain if isinstance(plain, dict) else {})
            yield response

    def _exchange(
        self,
        method: str,
        target: str,
        body: dict[str, Any] | None,
        headers: dict[str, str],
        seconds: float,
    ) -> tuple[int, Any]:
        sent = {**_headers(), "Accept": "application/json", **headers}
        data = b""
        if body is not None:
            data = json.dumps(body).encode()
            sent["Content-Type"] = "application/json"
        with ExitStack() as stack:
            connection = stack.enter_context(self._connection(seconds))
            if self.secure and method != "GET":
                self._knock(connection, sent)
                if connection.over:
                    connection = stack.enter_context(self._connection(seconds))
            try:
                status, raw = connection.ask(
                    method, self.base + target, sent, data, ANSWER_BYTES_MAX
                )
            except (OSError, NotHttpError) as error:
                raise self._lost(method, error) from None
            except ValueError:
                raise UsageError(
                    "an option contains a character that is not allowed in an HTTP header",
                    "use only printable ASCII characters",
                ) from None
        plain = _parse(raw, self.address)
        if status >= 400:
            return status, plain
        if not isinstance(plain, dict):
            raise _not_ours(self.address)  # For example, a redirect to a login page.
        said = Said(plain)
        said.address = self.address
        return status, said

    def _connection(self, seconds: float) -> closing[HttpConnection]:
        return closing(HttpConnection(self._connected(seconds), self.address))

    def _connected(self, seconds: float) -> socket.socket:
        context = None
        if self.secure:
            # $LB_CA is for remote instances; the local instance's certificate is pinned.
            ca = self.ca or ("" if self.own_cert else os.environ.get("LB_CA", ""))
            context = tls_context(self.own_cert, ca)
        try:
            return connect(self.address, seconds, context)
        except (OSError, UnicodeError) as error:
            raise self._nobody(error) from None

    def _nobody(self, error: OSError | UnicodeError) -> UnreachableError:
        """Convert a connection failure to an error with a hint."""
        if isinstance(error, UnicodeError):  # Raised by the IDNA encoding of the host name.
            return UnreachableError(
                f"the host name in {self.address} is invalid",
                "each dot-separated part of a host name must have 1 to 63 characters",
            )
        if verify_message := getattr(error, "verify_message", ""):  # Avoids importing `ssl`.
            return UnreachableError(
                f"cannot verify the certificate of {self.address}: {verify_message}",
                "set $LB_CA to the CA certificate file, and use a host name that the certificate"
                " covers",
            )
        if reason := getattr(error, "reason", ""):
            return UnreachableError(
                f"the TLS handshake with {self.address} failed: {reason}",
                "if a client certificate is required, set $LB_CERT and $LB_KEY",
            )
        return UnreachableError(
            f"cannot connect to the admin API at {self.address}: {error.strerror or error}",
            "check that the instance is running, or set its address with --admin, $LB_ADMIN or"
            " admin.address",
        )

    def _knock(self, connection: HttpConnection, headers: dict[str, str]) -> None:
        """
        Check with a GET that the server accepts this connection, before sending a write.

        In TLS 1.3, a client learns that its certificate was rejected only when it first reads. If
        that happened on a write, the outcome would have to be reported as unknown.
        """
        try:
            connection.ask("GET", f"{self.base}/livez", headers, b"", ANSWER_BYTES_MAX)
        except (OSError, NotHttpError) as error:
            raise self._lost("GET", error) from None

    def _lost(self, method: str, error: Exception) -> OperatorError:
        what = str(error) or type(error).__name__
        if method == "GET":
            hint = ""
            if self.secure:
                hint = "if a client certificate is required, set $LB_CERT and $LB_KEY"
            elif not isinstance(error, TimeoutError):
                hint = "if the admin API uses TLS, put https:// before its address"
            else:  # The supervisor keeps the socket open even if the controller is down.
                hint = (
                    "the controller process is stuck or restarting, but the workers may still be"
                    " serving traffic; check the instance's log"
                )
            return UnreachableError(f"{self.address} did not respond: {what}", hint)
        return UnknownOutcomeError(
            f"{self.address} did not respond, so the change may or may not have been applied:"
            f" {what}",
            "check with `lb status`, or repeat the command, which is safe",
        )


def _target(path: str, query: Query) -> str:
    said = {name: "true" if value is True else value for name, value in query.items() if value}
    return f"{path}?{urlencode(said)}" if said else path


def _headers() -> dict[str, str]:
    """Return the headers for every request: User-Agent and, if there is a token, Authorization."""
    token = _token()
    return {
        "User-Agent": f"lb/{__version__}",
        **({"Authorization": f"Bearer {token}"} if token else {}),
    }


def tls_context(own_cert: str, ca: str) -> ssl.SSLContext:
    """Return the client TLS context, with the trusted CAs and any client certificate."""
    import ssl  # noqa: PLC0415 - see `plain_http`

    from lb.net.tls import new_context  # noqa: PLC0415

    try:
        context = new_context(ssl.PROTOCOL_TLS_CLIENT)
        if own_cert and not ca:
            read_named(own_cert, 0)  # OpenSSL would block if the path were a named pipe.
        if ca or own_cert:
            context.load_verify_locations(ca or own_cert)
        else:
            context.load_default_certs()
        if own_cert and not ca:
            # Pin this exact certificate, regardless of its issuer and host names.
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            context.check_hostname = False
        if cert := os.environ.get("LB_CERT", ""):
            context.load_cert_chain(cert, os.environ.get("LB_KEY") or None)
    except OSError as error:
        raise UnreachableError(
            f"cannot read a certificate: {error.strerror or error}",
            "check --ca, $LB_CA, $LB_CERT and $LB_KEY",
        ) from None
    return context


def _parse(raw: bytes, address: str) -> Any:
    try:
        return json.loads(raw) if raw else None
    except ValueError:
        raise _not_ours(address) from None


def _not_ours(address: str) -> UnreachableError:
    return UnreachableError(
        f"the server at {address} is not an Accord admin API", "check the address"
    )


def _token() -> str:
    """Return the API token, or "". Errors never quote it, because terminals and CI keep logs."""
    source, token = "$LB_TOKEN", os.environ.get("LB_TOKEN", "").strip()
    if not token:
        source, token = "the file named by $LB_TOKEN_FILE", _token_of_file()
    if not (token.isascii() and token.isprintable()):
        raise UnreachableError(
            f"{source} contains a character that is not allowed in a token",
            "a token must be printable ASCII; check whether it was copied from formatted text",
        )
    return token


def _token_of_file() -> str:
    path = os.environ.get("LB_TOKEN_FILE", "")
    if not path:
        return ""
    try:
        with open(path, encoding="utf-8") as file:
            return file.read(TOKEN_BYTES_MAX).strip()
    except (OSError, UnicodeError) as error:
        raise UnreachableError(f"cannot read $LB_TOKEN_FILE: {error}") from None


# Selecting the instance


def find_admin(given: str | None = None, config: str | None = None) -> Admin:
    """Return the admin API from `--admin`, $LB_ADMIN, the config file or the default, in order."""
    if chosen := given or said("admin") or os.environ.get("LB_ADMIN"):
        return admin_at(chosen)
    named = named_by_config(config or said("config")) or Named(DEFAULT_ADMIN)
    if not named.cert:
        return admin_at(named.address)
    address = admin_address(named.address)
    return Admin(address, secure=True, own_cert=named.cert, ca=said("ca") or "")


def admin_at(text: str) -> Admin:
    """Return a client for an address from `--admin` or $LB_ADMIN."""
    secure = text.startswith("https://")
    base = ""
    if not text.startswith("unix:"):
        scheme, mark, rest = text.rpartition("://")
        host, _, path = rest.partition("/")
        text, base = f"{scheme}{mark}{host}", f"/{path}".rstrip("/")
    return Admin(admin_address(text), secure=secure, ca=said("ca") or "", base=base)


def admin_address(text: str) -> str:
    """Normalize a URL, address or Unix socket address to `host:port` or `unix:/path`."""
    if text.startswith("unix:"):
        path = "/" + text.removeprefix("unix:").lstrip("/")
        return f"unix:{path}"
    if "://" in text:
        try:
            parts = urlsplit(text)
        except ValueError:  # Unbalanced IPv6 brackets.
            parts = urlsplit("")
        if parts.scheme not in ("http", "https"):
            raise UsageError(
                f'"{text}" is not a valid admin address',
                "use https://host:port, host:port or unix:/path",
            )
        text = parts.netloc
    host, colon, port = text.rpartition(":")
    if not colon or text.endswith("]"):
        host, port = text, DEFAULT_ADMIN.rpartition(":")[2]
    if not port.isdigit() or not 0 < int(port) < 65536:
        raise UsageError(f'"{text}" is not a valid admin address', "use host:port or unix:/path")
    return f"{host or '127.0.0.1'}:{port}"


def write(
    method: str,
    path: str,
    body: dict[str, Any] | None = None,
    *,
    headers: Mapping[str, str] | None = None,
    seconds: float = SECONDS_MAX,
    **more: object,
) -> Answer:
    """Send a write to the selected instance, adding the current command's `query` options."""
    query = {**click.get_current_context().meta.get(QUERY, {}), **more}
    named = {header: value for name, header in HEADERS.items() if (value := query.pop(name, None))}
    instance = find_admin()
    return instance.ask(
        method, path, body, query=query, headers={**named, **(headers or {})}, seconds=seconds
    )


def path_of(*words: str) -> str:
    """Join path segments, percent-encoding each one, including any slashes in it."""
    return "/" + "/".join(quote(word, safe=":", errors="surrogateescape") for word in words)
