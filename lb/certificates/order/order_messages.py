"""
The messages between the controller and the order process.

Each connection carries one `Request` at a time. The process replies with any number of `Progress`
events, and then one `Success` or `Failure`.
"""

from typing import Literal, TypedDict

from lb.ipc.message import Message


class DnsSettings(TypedDict):
    """The keys of one provider in `[acme_dns]`. The keys of other kinds of provider are None."""

    provider: str
    server: str
    key_name: str
    key_algorithm: str
    token: str
    command: str
    delegation: dict[str, str]
    resolver: list[str]
    propagation_servers: list[str]
    propagation_timeout: float
    propagation_delay: float
    propagation_check: bool


class Unfinished(Message):
    """The order at `url` needs nothing more than time and its finalisation. `key` is the certificate's."""

    url: str
    key: str  # In PEM format.


class OrderRequest(Message):
    """Order a certificate for the hostname `name`. Fields without a comment are keys of `[acme]`."""

    name: str
    account_key: str  # In PEM format.
    directory: str
    ca: str | None = None
    email: str | None = None
    eab_id: str | None = None
    eab_key: str = ""
    profile: str | None = None
    replaces: str | None = None  # The PEM certificate that is being renewed.
    dns: DnsSettings | None = None  # None selects the HTTP-01 challenge.
    dns_time_s: float = 0.0  # The additional time that the DNS steps may take.
    cached_records: tuple[str, ...] = ()  # Challenge records that the CA may have in its cache.
    former_account_key: str = ""  # The key that may still own the account; see `MoveAccount`.
    unfinished: Unfinished | None = None  # An earlier attempt's order, to ask about first.


class MoveAccount(Message):
    """Give the account of `former_account_key` to `account_key`, unless that has one. Both are PEM."""

    directory: str
    ca: str | None
    account_key: str
    former_account_key: str


class RenewalInfoRequest(Message):
    """Query the CA about PEM `certificates`, which are keyed by hostname (RFC 9773)."""

    directory: str
    ca: str | None
    certificates: dict[str, str]


class RecordInUse(Message):
    """The CA is about to look up the challenge `record`, and may then cache it for `ttl_s` seconds."""

    record: str
    ttl_s: int


class CacheWait(Message):
    """The order takes up to `wait_s` seconds longer, because a resolver has an old answer for `record`."""

    record: str
    wait_s: float


class OrderWarning(Message):
    """A problem that does not prevent the order."""

    text: str


class Issued(Message):
    """The new certificate, its chain and its key."""

    pem: str


class Deferred(Message):
    """No order was placed, because the challenge `record` is one of the `cached_records`."""

    record: str


class AccountChecked(Message):
    """The former key has no account to pass on any more. `moved` tells whether it had one."""

    moved: bool


class Advice(Message):
    """The renewal window in Unix time and the seconds until the next query, if the CA gave them."""

    window: tuple[float, float] | None = None
    interval_s: float | None = None
    error: str = ""


class RenewalAdvice(Message):
    """The advice for each hostname that was queried, and the seconds of any pause that the CA asked for."""

    by_name: dict[str, Advice]
    wait_s: float | None = None


class OrderFailed(Message):
    """The request failed. The cause is "refused" if the CA rejected it, and "error" for a local fault."""

    cause: Literal["transient", "refused", "error"]
    reason: str


class RateLimited(Message):
    """The CA reported a rate limit; see `order_process.RateLimitedError`."""

    reason: str
    wait_s: float | None
    scope: str


Request = OrderRequest | RenewalInfoRequest | MoveAccount
Progress = RecordInUse | CacheWait | OrderWarning | Unfinished
Success = Issued | Deferred | RenewalAdvice | AccountChecked
Failure = OrderFailed | RateLimited
