"""Decides whether the failures of a backend in the recent window are over. This module does no I/O."""

from typing import Final, NamedTuple

RECOVERED: Final = "it has recovered; before that, "  # The start of the text of a past problem.
EVIDENCE: Final = 5  # A recovery needs as many good responses as would have brought this many failures.


class LastFailure(NamedTuple):
    """
    A backend's counters when its failures were last seen to rise, which was at the Unix time `at`.

    `spacing` is the usual number of its requests for each failure.
    """

    failures: int
    requests: int
    spacing: float
    at: float

    def followed_by(self, failures: int, requests: int, now: float) -> LastFailure:
        """Return the record for newer counters."""
        if failures == self.failures:
            return self
        # The counters start again if the backend is removed and added.
        latest = max(1.0, (requests - self.requests) / (failures - self.failures))
        return LastFailure(failures, requests, (self.spacing + latest) / 2, now)

    def is_over(self, requests: int, healthy_since: float) -> bool:
        """Return whether enough requests have succeeded since then, or the health check has recovered."""
        return requests - self.requests >= EVIDENCE * self.spacing or healthy_since > self.at
