"""
One pure step for each earlier format, which turns its JSON into that of the next format.

A new format adds one class to `STEPS`. The steps never change their arguments, and malformed input raises
one of `MALFORMED`.
"""

from collections.abc import Callable
from typing import Any, Final

from lb.registry.serialize import from_dict
from lb.registry.state import Registry
from lb.registry.values import AppliedConfig, FileBackend
from lb.support.json_types import JsonDict

MALFORMED: Final = (KeyError, TypeError, ValueError, AttributeError)


class Step:
    """The differences between a format and the next. By default, there are none."""

    def registry(self, data: JsonDict) -> JsonDict:
        """Convert a registry, from a snapshot, a backup or `last-good.json`."""
        return data

    def command(self, data: JsonDict, before: Registry) -> JsonDict:
        """Convert the command of a log entry, which is applied to the registry `before`."""
        return data

    def applied_record(self, data: JsonDict, listed: AppliedConfig | None) -> JsonDict:
        """Convert one upstream's record in `last-applied.json`. `listed` is the cluster's list."""
        return data

    def identity(self, data: JsonDict) -> JsonDict:
        """Convert `member.json`."""
        return data

    def last_good(self, data: JsonDict) -> JsonDict:
        """Convert the fields around the registry in `last-good.json`."""
        return data

    def store_header(self, data: JsonDict) -> JsonDict:
        """Convert the header of a snapshot in an external store."""
        return data


class FromFormat1(Step):
    """Format 2 renamed many fields and commands, and gave each purge a stamp."""

    STATES: Final = {"in-force": "active", "released": "detached"}
    COMMANDS: Final[dict[str, tuple[str, dict[str, str]]]] = {  # The new kind, and the renamed fields.
        "apply-file": ("apply-file", {"remembered": "previous", "said": "declared", "version": "serial"}),
        "block-client": ("block-client", {"lasts": "duration_s"}),
        "end-intents": ("end-overrides", {}),
        "end-locks": ("end-locks", {"ends": "requests"}),
        "end-rollout": ("end-rollout", {"how": "action"}),
        "expire-rollout": ("expire-rollout", {"stage": "state"}),
        "move-registry": ("migrate-registry", {}),
        "offer-rollout": ("propose-rollout", {}),
        "patch-backend": ("patch-backend", {"lasts": "duration_s"}),
        "raise-level": ("raise-feature-level", {}),
        "remove-upstream": ("remove-upstream", {"named_by": "used_by"}),
        "renumber": ("bump-revision", {"told": "highest_known"}),
        "set-election": ("set-election", {"rule": "algorithm"}),
        "sync-file": ("sync-file", {"said": "declared", "version": "serial"}),
        "take-lock": ("acquire-lock", {}),
        "vote-on-rollout": ("vote-on-rollout", {"no": "rejection", "says": "declared"}),
    }

    def registry(self, data: JsonDict) -> JsonDict:
        data = _renamed(data, answers="idempotency_results", removed="removed_members", moved="migrated_to")
        data = _renamed(data, level="feature_level", granted="lease_generation")
        return _changed(
            data, upstreams=_each(self._upstream), rollouts=_each(self._rollout), purges=_each(self._purge)
        )

    def command(self, data: JsonDict, before: Registry) -> JsonDict:
        kind, names = self.COMMANDS.get(data["kind"], (data["kind"], {}))
        data = _renamed(data, **names) | {"kind": kind}
        match kind:
            case "set-split":
                splits = [[data["route"], data.get("shares", [])]]
                return _without(data, "route", "shares") | {"kind": "set-splits", "splits": splits}
            case "end-rollout":
                return _changed(data, action=lambda action: "detach" if action == "release" else action)
            case "expire-rollout":
                return _changed(data, state=self._state)
            case "vote-on-rollout":
                return _changed(data, declared=self._declared)
            case _:
                return data

    def applied_record(self, data: JsonDict, listed: AppliedConfig | None) -> JsonDict:
        return _renamed(data, said="declared", tried="attempted", tried_at="attempted_at")

    def identity(self, data: JsonDict) -> JsonDict:
        data = _renamed(data, group="cluster", standing="stage", stopped="halt_reason")
        return _changed(data, stage=lambda stage: "bootstrapping" if stage == "founding" else stage)

    def last_good(self, data: JsonDict) -> JsonDict:
        return _renamed(data, place="position")

    def store_header(self, data: JsonDict) -> JsonDict:
        return _renamed(data, last="last_batch", doubted="probe_pending")

    def _upstream(self, data: JsonDict) -> JsonDict:
        data = _renamed(data, view="last_applied")
        return _changed(data, backends=_each(self._backend), last_applied=self._applied_list)

    def _backend(self, data: JsonDict) -> JsonDict:
        return _renamed(data, back="revert_to")

    def _applied_list(self, data: JsonDict) -> JsonDict:
        return _renamed(data, said="declared", version="serial", past="past_digests", merged="merged_digests")

    def _rollout(self, data: JsonDict) -> JsonDict:
        data = _renamed(data, offered="proposed", stage="state", over="replaces", since="activated")
        return _changed(
            _renamed(data, why="reason", says="declared", undo="rollback_data"),
            state=self._state,
            votes=_each(lambda vote: vote and _renamed(vote, no="rejection")),
            declared=self._declared,
            rollback_data=_each(self._rollback_data),
        )

    def _rollback_data(self, data: JsonDict) -> JsonDict:
        return _changed(_renamed(data, said="declared"), entries=_each(self._backend))

    def _state(self, state: str) -> str:
        return self.STATES.get(state, state)

    def _declared(self, data: JsonDict) -> JsonDict:
        return _renamed(data, version="serial")

    def _purge(self, data: JsonDict) -> JsonDict:
        changed = {"by": {}, "revision": data["revision"], "at": data["at"]}
        return _without(data, "revision", "at") | {"changed": changed}


class FromFormat2(Step):
    """In format 3, every deploy knows the cached version that it started from."""

    def registry(self, data: JsonDict) -> JsonDict:
        # The default is as good as any number, because the cache does not survive a conversion.
        return _changed(data, deploys=_each(self._deploy))

    def _deploy(self, data: JsonDict) -> JsonDict:
        return data if data.get("base_version") else _without(data, "base_version")


class FromFormat3(Step):
    """Format 4 identifies the list that a file's edit is based on by its version instead of its content."""

    def registry(self, data: JsonDict) -> JsonDict:
        return _change_applied_lists(data, lambda each: _without(each, "past_digests", "merged_digests"))

    def command(self, data: JsonDict, before: Registry) -> JsonDict:
        if data["kind"] != "apply-file":
            return data
        converted, listed = _without(data, "previous"), before.applied_list(data["upstream"])
        if listed is not None and _is_list(listed, data["previous"]):
            converted |= {"base": [*listed.version], "serial": max(listed.serial, data.get("serial", 0))}
        return converted

    def applied_record(self, data: JsonDict, listed: AppliedConfig | None) -> JsonDict:
        declared = data.get("declared")
        if listed is not None and data.get("attempted_at") == listed.changed.at:
            declared = data.get("attempted")  # It was applied, but the instance stopped before noting that.
        if listed is None or not _is_list(listed, declared):
            return {"declared": declared}  # Without a base, an outdated file cannot replace the list.
        return {"declared": declared, "base": [*listed.version], "serial": listed.serial or None}


class FromFormat4(Step):
    """Format 5 no longer passes the state of a renamed upstream on, and restarts the feature levels at 1."""

    def registry(self, data: JsonDict) -> JsonDict:
        data = _change_applied_lists(data, lambda each: _without(each, "is_replaced"))
        # A recorded result has the digest of its command in the old format, so no retry would match it.
        data = _without(data, "feature_level", "idempotency_results")
        return _changed(data, rollouts=_each(self._rollout))

    def command(self, data: JsonDict, before: Registry) -> JsonDict:
        match data["kind"]:
            case "block-client":
                return _without(data, "keep_longer")
            case "raise-feature-level":
                return data | {"level": 1}
            case "vote-on-rollout":
                return _changed(data, declared=self._without_predecessors)
            case _:
                return data

    def applied_record(self, data: JsonDict, listed: AppliedConfig | None) -> JsonDict:
        return _without(data, "is_removed", "predecessors")

    def _rollout(self, data: JsonDict) -> JsonDict:
        convert = self._without_predecessors
        return _changed(data, declared=convert, rollback_data=_each(convert))

    def _without_predecessors(self, data: JsonDict) -> JsonDict:
        return _without(data, "predecessors")


STEPS: Final = (FromFormat1(), FromFormat2(), FromFormat3(), FromFormat4())


class Conversion(Step):
    """All the steps from the format `version` to the current one, which needs none."""

    def __init__(self, version: int) -> None:
        self._steps = STEPS[version - 1 :]

    def registry(self, data: JsonDict) -> JsonDict:
        return self._run(lambda step, value: step.registry(value), data)

    def command(self, data: JsonDict, before: Registry) -> JsonDict:
        data = self._run(lambda step, value: step.command(value, before), data)
        return _changed(data, content=self.registry) if data["kind"] == "restore" else data

    def applied_record(self, data: JsonDict, listed: AppliedConfig | None) -> JsonDict:
        return self._run(lambda step, value: step.applied_record(value, listed), data)

    def identity(self, data: JsonDict) -> JsonDict:
        return self._run(lambda step, value: step.identity(value), data)

    def last_good(self, data: JsonDict) -> JsonDict:
        data = self._run(lambda step, value: step.last_good(value), data)
        return _changed(data, registry=self.registry)

    def store_header(self, data: JsonDict) -> JsonDict:
        return self._run(lambda step, value: step.store_header(value), data)

    def _run(self, convert: Callable[[Step, JsonDict], JsonDict], data: JsonDict) -> JsonDict:
        for step in self._steps:
            data = convert(step, data)
        return data


def _is_list(listed: AppliedConfig, backends: list[JsonDict] | None) -> bool:
    return backends is not None and listed.matches(tuple(from_dict(FileBackend, each) for each in backends))


def _change_applied_lists(registry: JsonDict, convert: Callable[[JsonDict], JsonDict]) -> JsonDict:
    return _changed(registry, upstreams=_each(lambda upstream: _changed(upstream, last_applied=convert)))


def _renamed(data: JsonDict, **names: str) -> JsonDict:
    return {names.get(name, name): value for name, value in data.items()}


def _without(data: JsonDict, *names: str) -> JsonDict:
    return {name: value for name, value in data.items() if name not in names}


def _changed(data: JsonDict, **converters: Callable[[Any], Any]) -> JsonDict:
    """Convert the named fields. One that has its default value is absent or null, and stays so."""
    present = (name for name in converters if data.get(name) is not None)
    return data | {name: converters[name](data[name]) for name in present}


def _each(convert: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return a converter for the items of a list, or the values of an object."""

    def convert_all(items: Any) -> Any:
        if isinstance(items, dict):
            return {key: convert(value) for key, value in items.items()}
        return [*map(convert, items)]

    return convert_all
