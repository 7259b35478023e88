"""Describe whose traffic a command's figures include, and whose is missing."""

from lb.admin import api_types as api
from lb.support.grouped_messages import group_names


def format_scope(coverage: api.Coverage) -> str:
    """Return a phrase such as `last 34 s on 3 instances`."""
    window = f"last {coverage['window_s']:.0f} s"
    names, missing = coverage["instances"], coverage["unresponsive"]
    if missing:
        return f"{window} on {len(names)} of {len(names) + len(missing)} instances"
    if len(names) > 1:
        return f"{window} on {len(names)} instances"
    return f"{window} on instance {names[0]}"


def missing_member_warnings(coverage: api.Coverage) -> list[str]:
    """Return one line for each reason that members' figures are missing, with their names."""
    by_reason = group_names(sorted(coverage["unresponsive"].items()))
    return [f"the traffic of {', '.join(names)} is not included: {why}" for why, names in by_reason.items()]


def is_measured(coverage: api.Coverage | None) -> bool:
    """Whether any selected instance has responded. If none has, the figures are zero, but mean nothing."""
    return coverage is None or bool(coverage["instances"])
