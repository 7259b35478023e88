"""Generate docs/reference/alarms.md: `PYTHONPATH=tools python -m reference.alarms`."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from lb.telemetry.alarm_kinds import ALARMS, AlarmKind

PAGE: Final = Path(__file__).parents[2] / "docs/reference/alarms.md"
INTRODUCTION: Final = """\
# Alarms

<!-- Generated from lb/telemetry/alarm_kinds.py by `make docs`. Do not edit. -->

[Alarms and notifications](../guides/notifications.md) explains where alarms appear.
NAME stands for the alarm's subject: an instance, unless the description says otherwise.
The last column says how long an alarm must last before Accord sends it to the webhook.

| Alarm | Severity | Problem and effect | Next command | Sent after |
| --- | --- | --- | --- | --- |
"""


def row(name: str, kind: AlarmKind) -> str:
    """Return the table row of one alarm."""
    sent = f"{kind.delay_s:g} s" if kind.notifies else "Not by default"
    text = f"| `{name}` | {kind.severity} | {kind.summary}. {kind.effect}. | `{kind.command}` | {sent} |\n"
    return text.format(subject="NAME", upstream="UPSTREAM")


def page() -> str:
    """Return the text of the page."""
    return INTRODUCTION + "".join(row(name, ALARMS[name]) for name in sorted(ALARMS))


if __name__ == "__main__":
    PAGE.write_text(page())
