"""The rule that a member cannot change its name while other members know it by that name."""

from lb.cluster.log.last_known_good import LastGoodFile
from lb.cluster.membership.member_identity import IdentityAndLogFiles, MemberStage
from lb.config.sections.schema import Config
from lb.storage.data_dir import read_stored_name


def describe_refused_rename(old: str, new: str) -> tuple[str, str]:
    """Return the message and the hint for a `instance.name` that differs from a cluster member's name."""
    return (
        f'instance.name cannot change to "{new}", because the cluster knows this instance as "{old}"',
        f'set instance.name = "{old}"; to rename the instance, stop it, run `lb cluster remove {old}`'
        " on another member, remove raft/ and member.json from its data_dir, and start it with the new name",
    )


def find_refused_rename(config: Config) -> tuple[str, str] | None:
    """
    Return the message and the hint with which a start would refuse the name in `config`, or else None.

    This only reads the data_dir, so an instance may be running in it. Raises OSError or StartError if
    the directory cannot be read.
    """
    directory, name = config.instance.data_dir, config.instance.name
    stored = read_stored_name(directory)
    if stored is None or not config.instance.is_renamed_from(stored):
        return None
    identity = IdentityAndLogFiles(directory).read()
    if identity is None or identity.stage is not MemberStage.MEMBER:
        return None
    registry = LastGoodFile(directory).read()
    members = registry.members if registry else {}
    if identity.member in members and members[identity.member].name == name:
        return None
    is_shared = len(members) > 1 or (config.cluster and config.cluster.store)
    return describe_refused_rename(stored, name) if is_shared else None
