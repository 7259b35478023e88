"""
Limits the large bodies that the cache fetches while no client receives them.

Otherwise, a request for one byte of each of many URLs would make the backend send every body in full.
"""

from typing import Final

from lb.net.ip import subscriber_network

# The limits apply to each worker.
DEBT_BYTES_MAX: Final = 64 * 1024**2  # For one client.
DEBTORS_MAX: Final = 16
FETCHED_PER_FORWARDED_BYTE: Final = 4


class FetchAllowance:
    """
    Counts each fetch as a debt of the client that caused it. Forwarding large uncached bodies repays debts.

    A client's last fetch may exceed `DEBT_BYTES_MAX`, so that no body is too large ever to be fetched.
    The methods take the client's address, and a client is an IPv4 address or an IPv6 /48.
    """

    __slots__ = ("_debts",)

    def __init__(self) -> None:
        self._debts: dict[str, int] = {}

    def allows(self, address: str) -> bool:
        """Whether a client may cause another fetch."""
        debt = self._debts.get(subscriber_network(address))
        return len(self._debts) < DEBTORS_MAX if debt is None else debt < DEBT_BYTES_MAX

    def spend(self, address: str, size: int) -> None:
        """Count bytes of a fetch that was allowed. A negative `size` means that they are not known yet."""
        client = subscriber_network(address)
        self._debts[client] = self._debts.get(client, 0) + max(0, size)

    def earn(self, address: str, forwarded: int) -> None:
        """Count bytes that a client has received. They repay its own debt, and then the smallest ones."""
        debts, credit = self._debts, FETCHED_PER_FORWARDED_BYTE * forwarded
        while debts and credit > 0:
            client = subscriber_network(address)
            if client not in debts:  # The other debtors may never return.
                client = min(debts, key=lambda each: debts[each])
            credit -= debts.pop(client)
            if credit < 0:
                debts[client] = -credit
