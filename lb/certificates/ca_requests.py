"""The requests to the CA that the config file's names and runtime host names have in common."""

import logging
from collections.abc import Callable

from lb.certificates.account import AcmeAccount
from lb.certificates.holds import RENEWAL_INFO, Hold, Holds
from lb.certificates.order import order_messages as msg
from lb.certificates.order.order_process import RateLimitedError, RunRequest
from lb.certificates.schedule import ARI_ERROR_INTERVAL_S
from lb.config.files.certificates import format_utc_minute
from lb.config.sections.acme import Acme
from lb.errors import OperatorError

log = logging.getLogger(__name__)


def order_request(acme: Acme, name: str, account: AcmeAccount, replaces: str | None) -> msg.OrderRequest:
    """Return an order with the HTTP-01 challenge. `replaces` is the PEM certificate that it renews."""
    return msg.OrderRequest(
        name=name,
        account_key=account.pem,
        directory=acme.directory,
        ca=acme.ca,
        email=acme.email,
        eab_id=acme.eab_id,
        eab_key=acme.eab_key,
        profile=acme.profile,
        replaces=replaces,
    )


async def fetch_advice(
    run: RunRequest, holds: Holds, acme: Acme, chains: dict[str, str], wall: Callable[[], float]
) -> dict[str, msg.Advice]:
    """
    Ask the CA when to renew the PEM certificates in `chains`, which are keyed by hostname (RFC 9773).

    Errors are logged. If the CA asks for a pause, it is added to `holds`, and some names may be missing.
    """
    try:
        outcome = await run(msg.RenewalInfoRequest(acme.directory, acme.ca, chains))
        assert isinstance(outcome, msg.RenewalAdvice)
        results, wait_s = outcome.by_name, outcome.wait_s
    except OperatorError as error:
        results = {name: msg.Advice(error=error.message) for name in chains}
        wait_s = error.wait_s if isinstance(error, RateLimitedError) else None
    now = wall()
    if wait_s:
        holds.add([Hold(acme.directory, RENEWAL_INFO, now, wait_s)], now)
        await holds.save()
    if failed := [name for name, result in results.items() if result.error]:
        log.warning(
            "%s: cannot fetch renewal information from %s, so a revocation would go unnoticed: %s;"
            " next attempt at %s",
            failed[0] + (f" and {len(failed) - 1} more" if failed[1:] else ""),
            acme.directory,
            results[failed[0]].error,
            format_utc_minute(now + max(wait_s or 0.0, ARI_ERROR_INTERVAL_S)),
        )
    return results
