"""Store migration: marks a registry as moved, after which writes must go to the new store."""

from lb.registry.commands import (
    Command,
    InvalidCommandError,
    Outcome,
    Refusal,
    RefusalCode,
    RegistryView,
    Reply,
    command_type,
)
from lb.registry.state import Registry
from lb.registry.validate import is_valid_text
from lb.support.fast_dataclass import replace

LOCATION_LENGTH_MAX = 1_000


@command_type("migrate-registry")
class MigrateRegistry(Command):
    """Reject further writes because the registry has moved to `to`. An empty `to` undoes this."""

    to: str = ""

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        return f"registry migrated to {self.to or 'its previous location'}"


def mark_registry_moved(registry: Registry, command: MigrateRegistry) -> tuple[Registry, Reply]:
    """Apply a `MigrateRegistry` command."""
    if not is_valid_text(command.to, LOCATION_LENGTH_MAX):
        raise InvalidCommandError("the migration destination is not valid")
    if command.to == registry.migrated_to:
        return registry, Reply(Outcome.UNCHANGED, registry.revision)
    after = replace(registry, revision=registry.revision + 1, migrated_to=command.to)
    return after, Reply(Outcome.CHANGED, after.revision)


def registry_moved_reply(registry: Registry) -> Reply:
    """Build the reply that refuses a write to a registry that has moved."""
    refusal = Refusal(
        RefusalCode.MOVED,
        f"the registry has moved to {registry.migrated_to}",
        "set cluster.store to the new location on each instance and run `lb reload`, or cancel the "
        "migration with `lb cluster migrate --abort`",
    )
    return Reply(Outcome.REFUSED, registry.revision, refusal)
