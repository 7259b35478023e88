"""Compares the backends of a running instance with those in a config file."""

from collections.abc import Container, Iterable, Mapping
from typing import Any, Final

from lb.config.sections.schema import Config

FIELDS: Final = ("address", "weight", "state", "backup")


def find_backend_drift(
    config: Config, upstreams: Iterable[Mapping[str, Any]], edited: Container[tuple[str, str]] = ()
) -> list[str]:
    """
    Return one line per difference. `upstreams` has the format of the admin API.

    Backends with a lease register themselves, so they are not expected in the file. `edited` has the
    upstream and key of each backend that differs because of an edit, of which only the state is compared.
    """
    lines = []
    for upstream in upstreams:
        configured = config.upstream.get(upstream["name"])
        if configured is None or configured.backends is None:
            continue
        declared = {each.key: each for each in configured.backends}
        live = {each["name"] or each["address"]: each for each in upstream["backends"]}
        prefix = f"upstream.{upstream['name']}.backends"
        for key, backend in live.items():
            in_file, is_edited = declared.get(key), (upstream["name"], key) in edited
            if in_file is None:
                if backend["ttl"] is None and not is_edited:
                    lines.append(
                        f"{prefix} {key}: in the running instance, but not in the config"
                        f" file{_format_changed_by(backend)}"
                    )
                continue
            # The file has no `state` key, so a listed backend is expected to be active.
            expected = {name: getattr(in_file, name, "active") for name in FIELDS}
            lines += [
                f"{prefix} {key}: {name} is {_format_value(backend[name])} in "
                "the running instance, but"
                f" {_format_value(expected[name])} in the config file{_format_changed_by(backend)}"
                for name in (("state",) if is_edited else FIELDS)
                if backend[name] != expected[name]
            ]
        lines += [
            f"{prefix} {key}: in the config file, but not in the running instance"
            for key in declared
            if key not in live and (upstream["name"], key) not in edited
        ]
    return lines


def _format_value(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _format_changed_by(backend: Mapping[str, Any]) -> str:
    """Describe who last changed a backend."""
    if backend["changed"] is None:
        return ""
    by = backend["changed"]["by"]
    actor = by["token"] or by["source"] or "an unknown user"
    via = f" via {by['member']}" if by["member"] else ""
    note = f": {by['note']}" if by["note"] else ""
    return f" (changed by {actor}{via} at revision {backend['changed']['revision']}{note})"
