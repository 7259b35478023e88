"""
Migrate a running cluster's registry to an external store, between stores, or back.

The cluster first commits a command that blocks further writes, so that its last write is known.
That state is copied with a bumped revision. Each instance then switches when its config file is
changed, and routes by its current registry until then.
"""

import asyncio
from typing import Any

from pydantic_core import PydanticCustomError

from lb.cluster.log.registry_store import RefusedError, raise_if_refused
from lb.cluster.member import ClusterMember
from lb.cluster.stores.factory import create_journal
from lb.cluster.stores.journal import Journal, StoreError
from lb.cluster.stores.journal_replay import JournalState, registry_to_seed_store
from lb.config.sections.cluster import Cluster as ClusterConfig
from lb.config.sections.store import parse_store_url
from lb.errors import AccordError
from lb.registry.migration import MigrateRegistry
from lb.registry.state import Registry
from lb.registry.values import Actor

EMBEDDED_LOG = "members"  # The migration target that stands for the embedded log.


async def migrate_registry(cluster: ClusterMember, to: str, by: Actor, password: str = "") -> dict[str, Any]:
    """
    Block writes in the current log and copy the registry to its new location.

    Args:
        to: A store URL; `EMBEDDED_LOG`, which only blocks writes; or an empty string, which undoes
            a migration unless an instance has already switched to the destination store.
        password: The password for the destination store.

    Raises:
        RefusedError: The destination is invalid, unusable or in use, or another migration is
            pending.
    """
    config, moved = cluster.config(), cluster.require_replica().registry.migrated_to
    if to == (EMBEDDED_LOG if cluster.store_url is None else cluster.store_url):
        raise RefusedError("conflict", f"the registry is already stored in {to}")
    if moved and to not in ("", moved):  # Some instances may have switched already.
        hint = "run `lb cluster migrate --abort` first"
        raise RefusedError("conflict", f"the registry was migrated to {moved}", hint)
    if to == EMBEDDED_LOG or (not to and moved in ("", EMBEDDED_LOG)):
        return await _commit_new_location(cluster, to, by)
    url = to or moved
    try:
        target = destination_store_config(config, url, password)
    except PydanticCustomError as error:
        hint = str((error.context or {}).get("hint", ""))
        raise RefusedError("bad-request", error.message(), hint) from None
    journal = await asyncio.to_thread(create_journal, target)
    try:
        await journal.open()
        version = await _require_unused_store(journal, cluster.registry, undo=not to)
        result = await _commit_new_location(cluster, to, by)
        return result | (await _copy_to_store(cluster, journal, version, by) if to else {})
    except StoreError as error:
        raise RefusedError("conflict", error.message, error.hint) from error
    finally:
        await journal.close()


def destination_store_config(config: ClusterConfig | None, url: str, password: str) -> ClusterConfig:
    """
    Return the settings for connecting to the destination store.

    The current store's password is reused only for the same user on the same servers.
    """
    destination = parse_store_url(url)
    if config is None:
        return ClusterConfig(address="127.0.0.1:1", store=url, store_password=password)
    if config.store is not None and not password:
        current = parse_store_url(config.store)
        is_same_user = (current.kind, current.user) == (destination.kind, destination.user)
        if is_same_user and set(destination.servers) <= set(current.servers):
            password = config.store_password
    return config.model_copy(update={"store": url, "store_password": password})


async def _copy_to_store(cluster: ClusterMember, journal: Journal, version: int, by: Actor) -> dict[str, Any]:
    copied = JournalState(registry_to_seed_store(cluster.registry, cluster.wall())).snapshot()
    try:
        if not await journal.save(await asyncio.to_thread(copied.encode), 0, version):
            raise StoreError(
                "another cluster has just started using that location in the store",
                "choose a different path in the store",
            )
    except AccordError:
        await _commit_new_location(cluster, "", by)
        raise
    return {"destination_revision": copied.registry.revision}


async def _require_unused_store(journal: Journal, registry: Registry, *, undo: bool) -> int:
    """
    Return the version of the snapshot that may be overwritten, or 0 if there is none.

    Raises:
        StoreError: The snapshot belongs to another cluster, or entries were appended to it.
    """
    saved = await journal.snapshot()
    if saved is None:
        return 0
    replay = await asyncio.to_thread(JournalState.decode, saved.position, saved.data)
    if replay.registry.id != registry.id or await journal.last_position():
        if undo:
            raise StoreError(
                f"cannot abort the migration: an instance has already switched to {registry.migrated_to}",
                "switch the other instances too; you can then migrate back with `lb cluster migrate "
                "--to members`",
            )
        raise StoreError(
            f"the destination already holds a cluster's state, at revision {replay.registry.revision}",
            "specify a different path after the servers, for example etcd://10.0.0.9/lb/two",
        )
    return saved.version


async def _commit_new_location(cluster: ClusterMember, to: str, by: Actor) -> dict[str, Any]:
    """Commit the registry's new location, which blocks writes. An empty `to` unblocks them."""
    reply = await cluster.propose(MigrateRegistry(by=by, at=cluster.wall(), to=to))
    raise_if_refused(reply)
    return {"to": to, "revision": reply.revision}
