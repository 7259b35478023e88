"""Builds the reports that other cluster members send."""

from dataclasses import fields
from typing import Any

from lb.cluster.membership.calls import IdentityReport, InstanceReport, StatusReport


def status_report(**given: Any) -> StatusReport:
    """Return a status report. The fields of its `identity` and `instance` are given directly."""

    def take(kind: Any) -> dict[str, Any]:
        return {each.name: given.pop(each.name) for each in fields(kind) if each.name in given}

    identity = IdentityReport(**{"name": "b", **take(IdentityReport)})
    instance = InstanceReport(**take(InstanceReport))
    return StatusReport(identity, instance, **{"wall_time": 1_000.0, **given})
