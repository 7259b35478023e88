"""Checks that `[zones]` and `instance.zone` put this instance in a zone."""

from collections.abc import Iterator

from lb.config.sections.schema import Config
from lb.config.source.findings import ConfigFinding, warning
from lb.config.values.value_errors import quote_value
from lb.support.error_text import did_you_mean


def find_zone_errors(config: Config) -> Iterator[ConfigFinding]:
    """Yield an error if `instance.zone` names an unknown zone, or has no effect."""
    zone, path = config.instance.zone, ("instance", "zone")
    if zone is None or zone in config.zones:
        return
    if config.zones:
        hint = did_you_mean(zone, sorted(config.zones)) or "add it to [zones], with its networks"
        yield ConfigFinding(path, f"unknown zone {quote_value(zone)}", hint)
    elif config.cluster is None:
        # A member needs no [zones]: its zone places the voters, and a rollout may add the table later.
        yield ConfigFinding(
            path, "zone has no effect without [zones] or [cluster]", "add [zones], or remove it"
        )


def zone_warnings(config: Config) -> Iterator[ConfigFinding]:
    """Warn if there are zones, but this instance is in none of them, or if a key needs zones."""
    opted_out = [name for name, each in config.upstream.items() if not each.prefer_zone]
    if opted_out and not config.zones:
        path = ("upstream", opted_out[0], "prefer_zone")
        yield warning(path, "prefer_zone is not used, because the config has no [zones]")
    if not config.zones or config.zone_map().own:
        return
    if address := config.member_address():
        yield warning(
            ("zones",),
            f"this member is in no zone, because no network in [zones] contains its address {address};"
            " it prefers no backends, and its vote counts as at risk: add its network, or set instance.zone",
        )
    else:
        yield warning(
            ("zones",),
            "[zones] does not affect balancing, because this instance is in no zone: set instance.zone",
        )
