"""Create the store adapter that the config selects. Each adapter is imported only when it is used."""

import ssl
from functools import partial

from lb.cluster.stores.journal import Journal, StoreError
from lb.config.files.certificates import BadCertificateError, read_ca_bundle, read_cert_and_key
from lb.config.sections.cluster import Cluster
from lb.config.sections.store import StoreTls, parse_store_url
from lb.config.values.secrets import reveal
from lb.errors import OperatorError
from lb.ipc.build_id import check_late_import
from lb.net.tls import client_context


def create_journal(config: Cluster) -> Journal:
    """Return an unopened journal for `cluster.store`, or raise StoreError. This call blocks."""
    assert config.store is not None, "internal error: no external store is configured"
    location = parse_store_url(config.store)
    password, tls = reveal(config.store_password), config.store_tls
    new_context = None if tls is None else partial(_build_tls_context, tls, location.kind)
    context = None if new_context is None else new_context()  # Reports unusable files at once.
    try:
        check_late_import(f"lb.cluster.stores.{location.kind}")
    except OperatorError as error:
        raise StoreError(error.message, error.hint) from None
    if location.kind == "etcd":
        from lb.cluster.stores.etcd import EtcdJournal  # noqa: PLC0415

        return EtcdJournal(location, password, context)
    try:  # The other adapters need optional client libraries.
        if location.kind == "redis":
            from lb.cluster.stores.redis import RedisJournal  # noqa: PLC0415

            return RedisJournal(location, password, context)
        from lb.cluster.stores.zookeeper import ZooKeeperJournal  # noqa: PLC0415

        return ZooKeeperJournal(location, password, new_context)
    except ImportError as error:
        package = "redis" if location.kind == "redis" else "kazoo"
        raise StoreError(
            f"cannot connect to {location.kind} because its client library is missing: {error}",
            f"run `pip install {package}` in Accord's Python environment, then `lb upgrade`",
        ) from error


def _build_tls_context(tls: StoreTls, kind: str) -> ssl.SSLContext:
    """
    Validate the TLS files and build a context.

    The client libraries' own contexts would also trust the system's CAs, and may check no host name.
    """
    try:
        ca_certs = read_ca_bundle(tls.ca).pem if tls.ca else None
        pair = read_cert_and_key(tls.cert, tls.key).pem if tls.cert else b""
    except BadCertificateError as error:
        raise StoreError(f"cluster.store_tls: {error.message}", error.hint) from error
    context = client_context(ca_certs=ca_certs, pair=pair)
    if kind != "etcd":
        context.set_alpn_protocols([])  # A TLS proxy in front of the store must not expect HTTP.
    return context
