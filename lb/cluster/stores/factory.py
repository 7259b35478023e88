"""Create the store adapter that the config selects."""

from __future__ import annotations

import ssl

from lb.cluster.stores.etcd import EtcdJournal
from lb.cluster.stores.journal import Journal, StoreError
from lb.config.certificates import BadCertificateError, read_bundle, read_pair
from lb.config.cluster import Group
from lb.config.secrets import revealed
from lb.config.store import StoreTls, store_place
from lb.net.tls import client_context


def journal_of(config: Group) -> Journal:
    """Return an unopened journal for `cluster.store`, or raise StoreError. This call blocks."""
    assert config.store is not None, "internal error: no external store is configured"
    place = store_place(config.store)
    password, tls = revealed(config.store_password), config.store_tls
    context = None if tls is None else _context(tls)
    if place.kind == "etcd":
        return EtcdJournal(place, password, context)
    # The other adapters need optional client libraries, so they are imported only when used.
    try:
        if place.kind == "redis":
            from lb.cluster.stores.redis import RedisJournal  # noqa: PLC0415

            return RedisJournal(place, password, tls)
        from lb.cluster.stores.zookeeper import ZooKeeperJournal  # noqa: PLC0415

        return ZooKeeperJournal(place, password, tls)
    except ImportError as error:
        package = "redis" if place.kind == "redis" else "kazoo"
        raise StoreError(
            f"cannot connect to {place.kind} because its client library is missing: {error}",
            f"run `pip install {package}` in Accord's Python environment, then `lb upgrade`",
        ) from error


def _context(tls: StoreTls) -> ssl.SSLContext:
    """
    Validate the TLS files and build a context.

    The Redis and ZooKeeper clients load the files themselves, and could block on invalid ones.
    """
    try:
        authorities = read_bundle(tls.ca).pem if tls.ca else None
        pair = read_pair(tls.cert, tls.key).pem if tls.cert else b""
    except BadCertificateError as error:
        raise StoreError(f"cluster.store_tls: {error.message}", error.hint) from error
    return client_context(authorities=authorities, pair=pair)
