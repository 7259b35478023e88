"""
Moves the ACME account to its new key as soon as the cluster secret is rotated.

The next order may be two months away, and by then the old secret is gone. Each member moves the account to
the key of its first secret, so the last member that swaps the secrets leaves it with the right key.
"""

import logging
from collections.abc import Callable

from lb.certificates.account import AcmeAccount
from lb.certificates.managed import BACKOFFS_S
from lb.certificates.order import order_messages as msg
from lb.certificates.order.order_process import RunRequest
from lb.certificates.store import CertificateStore
from lb.config.sections.acme import Acme
from lb.errors import OperatorError
from lb.support.waiters import Waiters

log = logging.getLogger(__name__)


class AccountMover:
    """Watches the accounts of `store`. Call `on_change` after it has activated a config."""

    def __init__(self, store: CertificateStore, acme: Callable[[], Acme], run: RunRequest) -> None:
        self._store = store
        self._acme = acme
        self._run = run
        self._changes = Waiters()

    def on_change(self) -> None:
        """React to a new config."""
        self._changes.notify()

    async def run(self) -> None:
        """Move the account after each rotation, until cancelled."""
        while True:
            await self._move_and_wait_for_change()

    def _accounts(self) -> tuple[AcmeAccount | None, AcmeAccount | None]:
        return self._store.account, self._store.former_account

    async def _move_and_wait_for_change(self) -> None:
        seen = account, former = self._accounts()

        def has_changed() -> bool:
            return self._accounts() != seen

        if account is not None and former is not None:
            for pause_s in BACKOFFS_S:
                if await self._move(account, former) or await self._changes.wait_until(has_changed, pause_s):
                    break
        await self._changes.wait_until(has_changed, None)

    async def _move(self, account: AcmeAccount, former: AcmeAccount) -> bool:
        """Return False if the attempt should be repeated."""
        acme = self._acme()
        try:
            result = await self._run(msg.MoveAccount(acme.directory, acme.ca, account.pem, former.pem))
        except OperatorError as error:
            log.warning(
                "cannot move the ACME account at %s to the key from the first cluster secret: %s; keep both"
                " secrets until that succeeds, or the next order may register a new account",
                acme.directory,
                error.message,
            )
            return False
        if result == msg.AccountChecked(moved=True):
            log.info("moved the ACME account at %s to the key from the first cluster secret", acme.directory)
        return True
