"""
Orders one certificate from an ACME CA (RFC 8555), or fetches renewal information.

The `acme` library is large and blocks on I/O, so only the order process (`order_server`) imports this
module. It publishes DNS-01 challenges, but does not serve HTTP-01 challenges: every worker in the
cluster can (see `lb.certificates.account`).
"""

import socket
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from datetime import datetime, timedelta
from http import HTTPStatus
from ipaddress import ip_address
from typing import Any, Final
from urllib.parse import urlsplit

from acme import challenges, client, errors, messages
from acme.crypto_util import make_csr
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from josepy.b64 import b64encode
from josepy.errors import DeserializationError
from josepy.json_util import field
from josepy.jwa import ES256
from josepy.jwk import JWKEC
from requests import PreparedRequest, RequestException, Response, exceptions

from lb.certificates.holds import ACCOUNT, ACCOUNT_HOLD_MAX_S
from lb.certificates.order import order_messages as msg
from lb.certificates.order.dns_challenge import DnsChallenge
from lb.certificates.order.dns_providers import DnsChallengeError, root_cause
from lb.certificates.order.key_change import move_account
from lb.certificates.order.rate_limits import limit_scope, retry_after_s
from lb.certificates.order.tls_adapter import TlsAdapter
from lb.certificates.schedule import ARI_ERROR_INTERVAL_S
from lb.errors import error_reason
from lb.net.x509_builder import cert_to_pem, generate_key, key_to_pem
from lb.support.user_agent import USER_AGENT

ORDER_TIMEOUT_S: Final = 150
RESPONSE_BYTES_MAX: Final = 1 << 20  # Per response. The largest is a certificate chain.
REQUEST_TIMEOUT_S: Final = 15  # Inactivity timeout, after which the request is retried.
POLL_MAX_S: Final = 3  # Between two polls of an order, whatever Retry-After says.
FIRST_POLL_S: Final = 0.2  # An immediate poll would find the validation still pending.
VALIDATION_POLL_S: Final = 1.0
SESSION_MAX_S: Final = 600.0  # After this time, the directory and `acme.ca` are read again.
RETRY_DELAYS_S: Final = (0.5, 1.0, 2.0)  # Delay before each retry of a request.
# Once a certificate may have been issued, a new order would count against the CA's rate limits.
FINALIZE_DELAYS_S: Final = (*RETRY_DELAYS_S, *[4.0] * 7)
# How long this process waits for rate limits in total, before and after it has placed the order. For
# a longer limit it exits, and the controller schedules another attempt.
LIMIT_WAIT_MAX_S: Final = 3.0
ORDER_LIMIT_WAIT_MAX_S: Final = 60.0
BAD_NONCES_MAX: Final = 20  # Per request. Each is retried immediately (RFC 8555, section 6.5).
ARI_INVALID_RETRY_AFTER_S: Final = 6 * 3600  # Used in place of a malformed Retry-After.
TRANSIENT_CODES: Final = ("badNonce", "serverInternal")


class SizeLimitedAdapter(TlsAdapter):
    """An HTTP adapter that limits the size of a response body after decompression."""

    def send(self, request: PreparedRequest, *args: Any, **kwargs: Any) -> Response:
        """Send a request, and return the response with its body fully read."""
        response = super().send(request, *args, **kwargs)
        body = b""
        for chunk in response.iter_content(1 << 16):
            body += chunk
            if len(body) > RESPONSE_BYTES_MAX:
                response.close()
                raise RequestException(f"the response is larger than {RESPONSE_BYTES_MAX} bytes")
        response._content = body
        return response


class CaUnavailableError(errors.Error):
    """The response reports a fault of the CA or a proxy in front of it, not of the order."""


class NotFoundError(CaUnavailableError):
    """The CA does not know a URL, although it may do so in a moment."""


class OrderPendingError(errors.Error):
    """The CA is still working on the order of an earlier attempt."""


class CaLimitError(errors.Error):
    """
    The CA asks for a pause, of `wait_s` seconds if it says so.

    `scope` is `ACCOUNT` if the limit cannot be about a hostname, and is otherwise empty.
    """

    def __init__(self, error: Exception, wait_s: float | None, scope: str = "") -> None:
        super().__init__(format_error(error))
        self.wait_s = wait_s
        self.scope = scope


class RetryingAcmeHttpClient(client.ClientNetwork):
    """
    Retries requests after transient errors and short rate limits.

    Attributes:
        retried: Whether the last request was retried.
        patience_s: The time that is left for waiting out rate limits.
        last_wait_s: The Retry-After of the last successful response.
    """

    delays: tuple[float, ...] = RETRY_DELAYS_S
    retried = False
    patience_s = LIMIT_WAIT_MAX_S
    last_wait_s: float | None = None

    def reset(self) -> None:
        """Restore the retry settings that an order changes."""
        self.delays, self.patience_s = type(self).delays, type(self).patience_s

    def get(self, *args: Any, **kwargs: Any) -> Response:
        """Send a GET request."""
        send = super().get
        return self._retry(lambda: send(*args, **kwargs))

    def post(self, *args: Any, **kwargs: Any) -> Response:
        """Send a POST request; each attempt is signed with a new nonce."""
        send = super().post
        return self._retry(lambda: send(*args, **kwargs))

    def _retry(self, send: Callable[[], Response]) -> Response:
        pauses, nonces = list(self.delays), BAD_NONCES_MAX
        self.retried = False
        while True:
            try:
                response = send()
            except CaLimitError as error:
                if not pauses or error.wait_s is None or error.wait_s > self.patience_s:
                    raise
                self.patience_s -= error.wait_s
                pauses[0] = max(pauses[0], error.wait_s)
            except (errors.Error, RequestException) as error:
                if isinstance(error, messages.Error) and error.code == "badNonce" and nonces:
                    nonces -= 1
                    continue
                if not pauses or not is_transient(error) or isinstance(error, errors.TimeoutError):
                    raise
            else:
                self.last_wait_s = _requested_wait_s(response)
                return response
            self.retried = True
            time.sleep(pauses.pop(0))

    @classmethod
    def _check_response(cls, response: Response, content_type: str | None = None) -> Response:
        # The status decides: Let's Encrypt sheds load with a 503 of the type `rateLimited`, and
        # returns 404 for a new order or authorization that has not reached its replicas yet.
        status = response.status_code
        transient = (
            status >= HTTPStatus.INTERNAL_SERVER_ERROR
            or status == HTTPStatus.REQUEST_TIMEOUT
            or (status == HTTPStatus.NOT_FOUND and response.request.method == "POST")
        )
        unavailable = NotFoundError if status == HTTPStatus.NOT_FOUND else CaUnavailableError
        try:
            checked = super()._check_response(response, content_type)
        except errors.Error as error:
            _raise_if_limited(response, error)
            if transient or response.ok:
                raise unavailable(format_error(error)) from None
            raise
        except AttributeError, TypeError:  # The body is JSON, but not a problem document.
            _raise_if_limited(response, errors.ClientError(response))
            kind = unavailable if transient else errors.Error
            raise kind(format_error(errors.ClientError(response))) from None
        is_page = response.headers.get("Content-Type", "").startswith("text/html")
        if is_page and response.content.lstrip().startswith(b"<"):
            raise CaUnavailableError("the CA returned a web page instead of an ACME response")
        return checked


def _requested_wait_s(response: Response) -> float | None:
    return retry_after_s(response.headers, datetime.now().timestamp())


def _raise_if_limited(response: Response, error: errors.Error) -> None:
    """Raise CaLimitError if an error response asks for a pause."""
    status, wait_s = response.status_code, _requested_wait_s(response)
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        if wait_s is not None:
            # An overloaded CA is not about a hostname, and maintenance may end sooner than announced.
            wait_s = wait_s if _is_rate_limit(error) else min(wait_s, ACCOUNT_HOLD_MAX_S)
            raise CaLimitError(error, wait_s, ACCOUNT) from None
    elif _is_rate_limit(error) or status == HTTPStatus.TOO_MANY_REQUESTS:
        is_from_ca = isinstance(error, messages.Error) and error.code  # Otherwise, from a proxy before it.
        raise CaLimitError(error, wait_s, "" if is_from_ca else ACCOUNT) from None


def _is_rate_limit(error: Exception) -> bool:
    match error:
        case errors.IssuanceError():
            return _is_rate_limit(error.error)
        case errors.ValidationError():
            return any(map(_is_rate_limit, _challenge_errors(error)))
        case messages.Error():
            return error.code == "rateLimited" or any(map(_is_rate_limit, error.subproblems or ()))
        case _:
            return False


class ReplacingOrder(messages.NewOrder):
    """A new order that names the certificate that it renews (RFC 9773 5)."""

    replaces: str = field("replaces")


class AcmeClient(client.ClientV2):
    """The library's client. `replaces` is the ARI identifier of the certificate being renewed."""

    replaces = ""

    def _post(self, *args: Any, **kwargs: Any) -> Response:
        if self.replaces and isinstance(order := args[1], messages.NewOrder):
            try:
                return super()._post(args[0], ReplacingOrder(**order, replaces=self.replaces), **kwargs)
            except errors.TimeoutError, CaLimitError:
                raise
            except errors.Error:
                # CAs use different statuses if the certificate is already replaced (409), belongs
                # to another account (403) or is unknown (500). Any other error will occur again.
                self.replaces = ""
        return super()._post(*args, **kwargs)

    def poll_authorizations(
        self, orderr: messages.OrderResource, deadline: datetime
    ) -> messages.OrderResource:
        """Wait while the CA is validating. The library would also wait for a CA that has given up."""
        while _is_validating(orderr := self.with_authorizations(orderr)):
            if datetime.now() >= deadline:
                raise errors.TimeoutError
            time.sleep(VALIDATION_POLL_S)
        return orderr

    def with_authorizations(self, order: messages.OrderResource) -> messages.OrderResource:
        """Return an order with its current authorizations. Raise ValidationError if one has failed."""
        urls = order.body.authorizations
        found = [self._authzr_from_response(self._post_as_get(url), uri=url) for url in urls]
        if failed := [each for each in found if _has_failed(each.body)]:
            raise errors.ValidationError(failed)
        current: messages.OrderResource = order.update(authorizations=found)
        return current

    @classmethod
    def retry_after(cls, response: Response, default: int) -> datetime:
        """Return when to poll next. The library would sleep for as long as Retry-After says."""
        latest = datetime.now() + timedelta(seconds=POLL_MAX_S)
        try:
            return min(super().retry_after(response, default), latest)
        except OverflowError:
            return latest


def _is_validating(order: messages.OrderResource) -> bool:
    return any(each.body.status == messages.STATUS_PENDING for each in order.authorizations)


def _has_failed(authorization: messages.Authorization) -> bool:
    """
    Return whether a validation has failed, and the CA will not repeat it by itself.

    A CA that retries keeps the challenge `processing` (RFC 8555 8.2). step-ca leaves it `pending`.
    """
    if authorization.status == messages.STATUS_VALID:
        return False
    is_open = authorization.status == messages.STATUS_PENDING
    return any(
        each.error and not (is_open and each.status == messages.STATUS_PROCESSING)
        for each in authorization.challenges
    )


def is_transient(error: Exception) -> bool:
    """Return whether an error is a CA or network fault that may clear up soon."""
    match error:
        case errors.IssuanceError():
            return is_transient(error.error)
        case errors.ValidationError():
            return all(map(is_transient, _challenge_errors(error)))
        case messages.Error():
            return error.code in TRANSIENT_CODES
        case exceptions.ConnectionError():
            return not isinstance(root_cause(error), ssl.SSLCertVerificationError)
        case _:
            return isinstance(error, _TRANSIENT)


_TRANSIENT: Final = (
    CaUnavailableError,
    OrderPendingError,
    errors.NonceError,
    errors.TimeoutError,
    exceptions.Timeout,
    exceptions.ChunkedEncodingError,
    exceptions.ContentDecodingError,
    exceptions.JSONDecodeError,
    DeserializationError,
)


def _connect(request: msg.Request, signer: JWKEC | None = None) -> tuple[AcmeClient, RetryingAcmeHttpClient]:
    """Fetch the CA's directory. Without `signer`, only unauthenticated requests are possible."""
    net = RetryingAcmeHttpClient(signer, alg=ES256, user_agent=USER_AGENT, timeout=REQUEST_TIMEOUT_S)
    # The CA's URLs could point anywhere, including the local network, so allow only HTTPS.
    del net.session.adapters["http://"]
    net.session.mount("https://", SizeLimitedAdapter(request.ca))
    return AcmeClient(AcmeClient.get_directory(request.directory, net), net), net


class CaSession:
    """
    A connection to the CA with a registered account, which consecutive orders share.

    `registering` returns a context that is held during a registration. Some CAs fail if one new key is
    registered several times concurrently.
    """

    def __init__(self, registering: Callable[[], AbstractContextManager[object]] = nullcontext) -> None:
        self._registering = registering
        self._settings: object = None
        self._opened_at = 0.0
        self._client: tuple[AcmeClient, RetryingAcmeHttpClient, JWKEC] | None = None

    def open(
        self, request: msg.OrderRequest, report: Callable[[msg.Progress], None]
    ) -> tuple[AcmeClient, RetryingAcmeHttpClient, JWKEC]:
        """Return a client that is ready for a new order, and the account key."""
        settings = replace(
            request, name="", replaces=None, dns=None, dns_time_s=0.0, cached_records=(), unfinished=None
        )
        if settings != self._settings or time.monotonic() - self._opened_at > SESSION_MAX_S:
            self.close()
        if self._client is None:
            self._client = self._register(request, report)
            self._settings, self._opened_at = settings, time.monotonic()
        ca, net, _ = self._client
        net.reset()
        ca.replaces = ""
        return self._client

    def _register(
        self, request: msg.OrderRequest, report: Callable[[msg.Progress], None]
    ) -> tuple[AcmeClient, RetryingAcmeHttpClient, JWKEC]:
        signer = _load_signer(request.account_key)
        try:
            ca, net = _connect(request, signer)
            profile, offered = request.profile, ca.directory.meta.profiles or {}
            if profile and profile not in offered:
                choices = f"choose one of {', '.join(sorted(offered))}" if offered else "remove acme.profile"
                raise ValueError(f'the CA does not offer the profile "{profile}"; {choices}')
            with self._registering():
                if request.former_account_key:
                    _try_to_move_account(ca, request.former_account_key, report)
                _register_account(ca, signer, request)
        except CaLimitError as error:
            error.scope = ACCOUNT  # The CA has not seen the hostname yet.
            raise
        return ca, net, signer

    def close(self) -> None:
        """Close the connection, so that the next order fetches the directory and registers again."""
        if self._client is not None:
            self._client[1].session.close()
        self._client = None


def order_certificate(
    request: msg.OrderRequest, report: Callable[[msg.Progress], None], session: CaSession | None = None
) -> msg.Issued | msg.Deferred:
    """Place the order, unless the CA may have cached its challenge record. `report` receives events."""
    session, dns = session or CaSession(), None
    if request.unfinished:
        ca, net, _ = session.open(request, report)
        if issued := _resume_order(ca, net, request.name, request.unfinished, report):
            return issued
    if request.dns:
        dns = DnsChallenge(request.dns, request.name, lambda text: report(msg.OrderWarning(text)), report)
        if dns.record_name in request.cached_records:
            return msg.Deferred(dns.record_name)
    return _place_order(request, session, dns, report)


def _place_order(
    request: msg.OrderRequest,
    session: CaSession,
    dns: DnsChallenge | None,
    report: Callable[[msg.Progress], None],
) -> msg.Issued:
    ca, net, signer = session.open(request, report)
    if request.replaces and hasattr(ca.directory, "renewalInfo"):
        ca.replaces = ari_identifier(request.replaces)
    key = key_to_pem(generate_key())
    placed = ca.new_order(make_csr(key, [request.name]), request.profile)
    net.patience_s = ORDER_LIMIT_WAIT_MAX_S
    unfinished = msg.Unfinished(placed.uri, key.decode())
    try:
        with ExitStack() as records:
            for challenge in _pending_challenges(placed, challenges.DNS01 if dns else challenges.HTTP01):
                if dns:
                    value = challenge.validation(signer)
                    records.enter_context(dns.published(value, shares_resolver=_is_private_ca(request)))
                with _ignore_order_state_errors(net):
                    ca.answer_challenge(challenge, challenge.response(signer))
                time.sleep(FIRST_POLL_S)
            until = datetime.now() + timedelta(seconds=ORDER_TIMEOUT_S)
            if not dns:  # Workers answer HTTP-01 at any time, but a DNS record is removed.
                report(unfinished)
            placed = ca.poll_authorizations(placed, until)
        if dns:
            report(unfinished)
        net.delays = FINALIZE_DELAYS_S
        with _ignore_order_state_errors(net):
            ca.begin_finalization(placed)
        done = ca.poll_finalization(placed, until)
    except (errors.IssuanceError, errors.ValidationError) as error:
        if _is_rate_limit(error):
            raise CaLimitError(error, net.last_wait_s) from None
        raise
    return msg.Issued(_validate_chain(done.fullchain_pem, key, request.name) + key.decode())


def _resume_order(
    ca: AcmeClient,
    net: RetryingAcmeHttpClient,
    name: str,
    order: msg.Unfinished,
    report: Callable[[msg.Progress], None],
) -> msg.Issued | None:
    """
    Return the certificate of an earlier attempt's order, or None if that order has failed.

    Raises:
        OrderPendingError: The CA needs more time. Waiting for it would hold up the orders of other names.
    """
    key = order.key.encode()
    try:
        body = messages.Order.from_json(ca._post_as_get(order.url).json())
        placed = messages.OrderResource(uri=order.url, body=body, csr_pem=make_csr(key, [name]))
        if body.status == messages.STATUS_PENDING:  # A DNS-01 order is kept only after its validation.
            _repeat_http_challenges(ca, net, ca.with_authorizations(placed))
        if body.status == messages.STATUS_READY:
            with _ignore_order_state_errors(net):
                ca.begin_finalization(placed)
            body = messages.Order.from_json(ca._post_as_get(order.url).json())
        if body.status == messages.STATUS_VALID and body.certificate:
            return msg.Issued(_validate_chain(ca._post_as_get(body.certificate).text, key, name) + order.key)
    except errors.ValidationError as error:
        reason = format_error(error)
    except errors.Error as error:
        if isinstance(error, CaLimitError) or (is_transient(error) and not isinstance(error, NotFoundError)):
            raise
        reason = format_error(error)
    else:
        if body.status != messages.STATUS_INVALID:
            raise OrderPendingError("the CA is still working on the order")
        reason = format_error(body.error) if body.error else "it is invalid"
    report(msg.OrderWarning(f"the previous order has failed, so a new one is placed: {reason}"))
    return None


def _repeat_http_challenges(
    ca: AcmeClient, net: RetryingAcmeHttpClient, placed: messages.OrderResource
) -> None:
    """Ask again for each validation that the CA does not report as running, because it may have lost it."""
    for challenge in _pending_challenges(placed, challenges.HTTP01):
        if challenge.status == messages.STATUS_PENDING:
            with _ignore_order_state_errors(net):
                ca.answer_challenge(challenge, challenge.response(net.key))


def _pending_challenges(
    placed: messages.OrderResource, kind: type[challenges.KeyAuthorizationChallenge]
) -> Iterator[messages.ChallengeBody]:
    """Yield the challenge of the given type for each authorization that is not valid yet."""
    for each in placed.authorizations:
        if each.body.status == messages.STATUS_PENDING:
            challenge = next((one for one in each.body.challenges if isinstance(one.chall, kind)), None)
            if challenge is None:
                raise errors.Error(f"the CA does not offer the {kind.typ.upper()} challenge for this name")
            yield challenge


def _is_private_ca(request: msg.OrderRequest) -> bool:
    """Return whether the CA may be in this instance's network, and so may use the same resolver."""
    if request.ca:
        return True
    try:
        found = socket.getaddrinfo(urlsplit(request.directory).hostname, None)
    except OSError:  # The CA is reached through a proxy.
        return False
    return not all(ip_address(each[4][0]).is_global for each in found)


def ari_identifier(pem: str) -> str:
    """Return a certificate's ARI identifier (RFC 9773 4.1), or "" if it does not name its issuer's key."""
    cert = x509.load_pem_x509_certificate(pem.encode())
    try:
        issuer = cert.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier
    except x509.ExtensionNotFound:
        return ""
    serial = cert.serial_number.to_bytes(cert.serial_number.bit_length() // 8 + 1, signed=True)  # As in DER.
    return f"{b64encode(issuer).decode()}.{b64encode(serial).decode()}" if issuer else ""


def fetch_renewal_info(request: msg.RenewalInfoRequest) -> msg.RenewalAdvice:
    """
    Query the CA about each certificate of the request.

    If the process runs out of time or the CA asks for a pause, the hostnames that it has not queried
    are left out.
    """
    ca, net = _connect(request)
    found: dict[str, msg.Advice] = {}
    base_url = getattr(ca.directory, "renewalInfo", None)
    for name, pem in request.certificates.items():
        found[name] = msg.Advice()
        if not base_url or not (identifier := ari_identifier(pem)):
            continue
        try:
            response = net.get(f"{base_url.rstrip('/')}/{identifier}")
            window = response.json()["suggestedWindow"]
            start, end = (datetime.fromisoformat(window[key].upper()).timestamp() for key in ("start", "end"))
            if end <= start:
                raise errors.Error("the renewal window does not end after its start")
            interval_s = None
            if "Retry-After" in response.headers:
                next_query = client.ClientV2.retry_after(response, ARI_INVALID_RETRY_AFTER_S)
                interval_s = (next_query - datetime.now()).total_seconds()
            found[name] = msg.Advice((start, end), interval_s)
        except errors.TimeoutError:
            found[name] = msg.Advice(error="the CA did not respond in time")
            break
        except CaLimitError as error:
            found[name] = msg.Advice(error=format_error(error))
            return msg.RenewalAdvice(found, error.wait_s or ARI_ERROR_INTERVAL_S)
        except (errors.Error, RequestException) as error:
            found[name] = msg.Advice(error=format_error(error))
        except LookupError, TypeError, AttributeError, ValueError, OverflowError:
            found[name] = msg.Advice(error="the response is not valid renewal information")
    return msg.RenewalAdvice(found)


@contextmanager
def _ignore_order_state_errors(net: RetryingAcmeHttpClient) -> Iterator[None]:
    """Ignore the CA's error that a step is out of order. The next poll shows the real state."""
    try:
        yield
    except messages.Error as error:
        # If only the response was lost, the CA has already acted on the first attempt.
        if error.code != "orderNotReady" and not (net.retried and error.code == "malformed"):
            raise


def _validate_chain(chain: str, key: bytes, name: str) -> str:
    """Return the chain if it matches the hostname and key, since it may replace a valid one."""
    try:
        found = x509.load_pem_x509_certificates(chain.encode())
        names = found[0].extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except ValueError, x509.ExtensionNotFound:
        raise errors.Error("the CA returned an invalid certificate") from None
    if name.lower() not in map(str.lower, names.get_values_for_type(x509.DNSName)):
        raise errors.Error("the CA returned a certificate for a different hostname")
    if found[0].public_key() != load_pem_private_key(key, None).public_key():
        raise errors.Error("the CA returned a certificate for a different key")
    return b"".join(map(cert_to_pem, found)).decode()


def _load_signer(pem: str) -> JWKEC:
    return JWKEC(key=load_pem_private_key(pem.encode(), None))


def _try_to_move_account(ca: AcmeClient, former_key: str, report: Callable[[msg.Progress], None]) -> None:
    """Some CAs refuse every key change, with any status, and that must not prevent certificates."""
    try:
        move_account(ca, _load_signer(former_key))
    except errors.TimeoutError:
        raise
    except errors.Error as error:
        problem = "cannot move the ACME account to the key from the new cluster secret, so it is replaced"
        report(msg.OrderWarning(f"{problem}: {format_error(error)}"))


def _register_account(ca: client.ClientV2, signer: JWKEC, request: msg.OrderRequest) -> None:
    """Register the account, or use the existing one: any member may have registered it."""
    binding = None
    if request.eab_id:
        binding = messages.ExternalAccountBinding.from_data(
            signer.public_key(), request.eab_id, request.eab_key, ca.directory
        )
    registration = messages.NewRegistration.from_data(
        email=request.email, external_account_binding=binding, terms_of_service_agreed=True
    )
    try:
        ca.new_account(registration)
    except errors.ConflictError as known:
        found = messages.RegistrationResource(uri=known.location, body=messages.Registration())
        ca.net.account = found


def format_error(error: Exception) -> str:
    """Describe an error, using the CA's own message if there is one."""
    if isinstance(error, errors.IssuanceError):
        error = error.error
    match error:
        case errors.ValidationError():
            return "; ".join(map(format_error, _challenge_errors(error)))
        case messages.Error():
            subject = f"{error.identifier.value}: " if error.identifier else ""
            own = f"{subject}{error.detail or error.description} ({error.code or error.typ})"
            return "; ".join([own, *map(format_error, error.subproblems or ())])
        case RequestException():
            return f"cannot reach the CA: {error_reason(root_cause(error))}"
        case errors.ClientError(args=[Response() as response, *_]):
            return f"the CA returned {response.status_code} {response.reason}".rstrip()
        case errors.TimeoutError():
            return f"the CA did not complete the order within {ORDER_TIMEOUT_S} s"
        case _:
            return str(error) or type(error).__name__


def _challenge_errors(error: errors.ValidationError) -> list[messages.Error]:
    bodies = [each.body for each in error.failed_authzrs]
    return [one.error for body in bodies for one in body.challenges if one.error]


def run_order(
    request: msg.Request,
    report: Callable[[msg.Progress], None] = lambda _: None,
    session: CaSession | None = None,
) -> msg.Success | msg.Failure:
    """Run a request. Return the result, or the reason for the failure."""
    try:
        if isinstance(request, msg.RenewalInfoRequest):
            return fetch_renewal_info(request)
        if isinstance(request, msg.MoveAccount):
            ca, _ = _connect(request, _load_signer(request.account_key))
            return msg.AccountChecked(move_account(ca, _load_signer(request.former_account_key)))
        return order_certificate(request, report, session)
    except CaLimitError as error:
        name = request.name if isinstance(request, msg.OrderRequest) else ""
        return msg.RateLimited(str(error), error.wait_s, error.scope or limit_scope(str(error), name))
    except (errors.Error, DnsChallengeError, DeserializationError, ValueError, OSError) as error:
        # If the CA has lost the account of a reused session, the next attempt registers it again.
        if is_transient(error) or (isinstance(error, messages.Error) and error.code == "accountDoesNotExist"):
            return msg.OrderFailed("transient", format_error(error))
        return msg.OrderFailed("refused" if isinstance(error, errors.Error) else "error", format_error(error))
