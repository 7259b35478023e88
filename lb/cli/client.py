"""Talking to an instance's admin API: which one, over what, and what its answers mean here.

By `plain_http`: this must start quickly. Not here: retries by ourselves. Every write is safe
to repeat, and the person or script that repeats it should know.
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
from lb.cli.options import QUERY, said
from lb.cli.peek import DEFAULT_ADMIN, Named, named_by_config
from lb.cli.plain_http import HttpConnection, NotHttpError, connect
from lb.errors import ExitCode, OperatorError, UsageError
from lb.named_file import read_named
from lb.printable import printable

if TYPE_CHECKING:
    import socket
    import ssl
    from http.client import HTTPResponse

HEADERS = {"if_match": "If-Match", "idempotency_key": "Idempotency-Key"}  # Of a write's options.
SECONDS_MAX = 15.0  # For one answer; a reload takes 5 at most, a write without quorum as long.
ANSWER_BYTES_MAX = 64 * 1024 * 1024
TOKEN_BYTES_MAX = 4096

Query = Mapping[str, object]  # What is false, empty or None stays unsaid.


class UnreachableError(OperatorError):
    """The instance does not answer, or not to us."""

    exit_status = ExitCode.UNREACHABLE


class ProblemError(OperatorError):
    """The instance said no, with an RFC 9457 problem; `exit_status` is what that means."""

    def __init__(self, status: int, problem: dict[str, Any]) -> None:
        detail = printable(str(problem.get("detail") or f"the admin API returned status {status}"))
        # Only errors of a config have lines.
        super().__init__(problem.get("text") or detail, printable(str(problem.get("hint") or "")))
        self.status = status
        self.problem = problem
        self.code = str(problem.get("code", ""))
        self.exit_status = (
            ExitCode.LOCK_HELD if self.code == "lock-held" else exit_status_of(status)
        )


class UnknownOutcomeError(OperatorError):
    """A write was sent, and nobody told what became of it."""

    exit_status = ExitCode.UNKNOWN_OUTCOME


class Said(dict[str, Any]):
    """What an instance said. Where it lacks what we ask for, it is of another version, or none."""

    address = ""

    def __missing__(self, name: str) -> Any:
        raise UnreachableError(
            f'the response from {self.address} has no field "{name}"',
            "check the address; if the instance runs another version of Accord, use that"
            " version's `lb`",
        )


@dataclass(frozen=True, slots=True)
class Answer:
    """A good answer of the admin API."""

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
    One instance's admin API. `address` is `host:port` or `unix:/path`.

    Over TLS it is believed by `ca`, $LB_CA, or the system's authorities. Where our own config file
    names it, `own_cert` is the certificate that it must show, whatever names are in that.
    """

    address: str
    secure: bool = False
    own_cert: str = ""
    ca: str = ""
    base: str = ""  # The path below which a proxy has it.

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
        """Send one request; an answer that is an error is raised as what it means."""
        target = _target(path, query or {})
        status, plain = self._exchange(method, target, body, headers or {}, seconds)
        if status >= 400:
            problem = plain if isinstance(plain, dict) else {}
            raise ProblemError(status, problem)
        return Answer(status, plain)

    def readiness(self, seconds: float = SECONDS_MAX) -> tuple[bool, str]:
        """Whether the instance is ready, and if not, why."""
        status, plain = self._exchange("GET", "/readyz", None, {}, seconds)
        if status in (401, 403, 429):  # Waiting for that to change would be in vain.
            raise ProblemError(status, plain if isinstance(plain, dict) else {})
        reason = plain.get("reason", "") if isinstance(plain, dict) else ""
        return status == 200, str(reason)

    @contextmanager
    def stream(
        self, path: str, query: Query, headers: dict[str, str], silence: float
    ) -> Iterator[HTTPResponse]:
        """Open an answer that goes on and on; `silence` is how long nothing may come."""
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
            raise _not_ours(self.address)  # A redirect to a login, for one.
        said = Said(plain)
        said.address = self.address
        return status, said

    def _connection(self, seconds: float) -> closing[HttpConnection]:
        return closing(HttpConnection(self._connected(seconds), self.address))

    def _connected(self, seconds: float) -> socket.socket:
        context = None
        if self.secure:
            # $LB_CA is for instances elsewhere: of our own we know the very certificate.
            ca = self.ca or ("" if self.own_cert else os.environ.get("LB_CA", ""))
            context = tls_context(self.own_cert, ca)
        try:
            return connect(self.address, seconds, context)
        except (OSError, UnicodeError) as error:
            raise self._nobody(error) from None

    def _nobody(self, error: OSError | UnicodeError) -> UnreachableError:
        """Say why no connection came about."""
        if isinstance(error, UnicodeError):  # By IDNA, to which each name is put.
            return UnreachableError(
                f"the host name in {self.address} is invalid",
                "each dot-separated part of a host name must have 1 to 63 characters",
            )
        if verify_message := getattr(error, "verify_message", ""):  # TLS's, which few load.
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
        See that we are let in, before anything is written.

        By TLS 1.3 a client learns only from the first answer whether its certificate will do,
        and of a write that had no answer nobody could say what became of it.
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
            else:  # The supervisor holds its socket, whatever becomes of the controller.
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
    """Return what every request says of us."""
    token = _token()
    return {
        "User-Agent": f"lb/{__version__}",
        **({"Authorization": f"Bearer {token}"} if token else {}),
    }


def tls_context(own_cert: str, ca: str) -> ssl.SSLContext:
    """Return by whom an instance is believed over TLS, and what we show it."""
    import ssl  # noqa: PLC0415 - see `plain_http`

    from lb.pem import new_context  # noqa: PLC0415

    try:
        context = new_context(ssl.PROTOCOL_TLS_CLIENT)
        if own_cert and not ca:
            read_named(own_cert, 0)  # OpenSSL would wait for a pipe that a config names.
        if ca or own_cert:
            context.load_verify_locations(ca or own_cert)
        else:
            context.load_default_certs()
        if own_cert and not ca:
            # This very certificate, by whomever it was signed: its names say nothing more.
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
    """Return the token; nothing of it is ever shown, as terminals and CI keep what they print."""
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


# Which instance


def find_admin(given: str | None = None, config: str | None = None) -> Admin:
    """Return the instance that is meant: by option, environment, config file or default."""
    if chosen := given or said("admin") or os.environ.get("LB_ADMIN"):
        return admin_at(chosen)
    named = named_by_config(config or said("config")) or Named(DEFAULT_ADMIN)
    if not named.cert:
        return admin_at(named.address)
    address = admin_address(named.address)
    return Admin(address, secure=True, own_cert=named.cert, ca=said("ca") or "")


def admin_at(text: str) -> Admin:
    """Return the instance that an option or the environment names."""
    secure = text.startswith("https://")
    base = ""
    if not text.startswith("unix:"):
        scheme, mark, rest = text.rpartition("://")
        host, _, path = rest.partition("/")
        text, base = f"{scheme}{mark}{host}", f"/{path}".rstrip("/")
    return Admin(admin_address(text), secure=secure, ca=said("ca") or "", base=base)


def admin_address(text: str) -> str:
    """Read a URL, an address or a unix socket's path as `host:port` or `unix:/path`."""
    if text.startswith("unix:"):
        path = "/" + text.removeprefix("unix:").lstrip("/")
        return f"unix:{path}"
    if "://" in text:
        try:
            parts = urlsplit(text)
        except ValueError:  # Half a pair of brackets.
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
    """Have the instance that is meant do something, as the options say that go with a write."""
    query = {**click.get_current_context().meta.get(QUERY, {}), **more}
    named = {header: value for name, header in HEADERS.items() if (value := query.pop(name, None))}
    instance = find_admin()
    return instance.ask(
        method, path, body, query=query, headers={**named, **(headers or {})}, seconds=seconds
    )


def path_of(*words: str) -> str:
    """Join path segments, each percent-encoded whole."""
    return "/" + "/".join(quote(word, safe=":", errors="surrogateescape") for word in words)
