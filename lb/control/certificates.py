"""
Holds certificates, keys and CA bundles in memory, and reloads them when their files change.

The files are polled every second. A new certificate and key are loaded once both are complete and
match; until then the old pair is served. If the files stay invalid for ten seconds, the error is
reported in the log, the status and a metric. Private keys are held in this process's memory and in
the config snapshot, which is also in memory. They are never logged.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from math import inf
from typing import Any, Final

import orjson

from lb.config.certificates import (
    BadCertificateError,
    Bundle,
    Pair,
    day_of,
    group_tls,
    read_bundle,
    read_pair,
)
from lb.config.schema import Config
from lb.control.acme.account import Account, account_of
from lb.control.file_watcher import Stamp, stamp_of
from lb.ipc.config_snapshot import TLS
from lb.ipc.worker_config import NO_CERTIFICATES, Certificates, ordered_names
from lb.model import CertificateRef
from lb.net.tls import ALPN, HTTP2, client_context, load_pair, new_context

log = logging.getLogger(__name__)

PART: Final = "control/certificates"
OURS: Final = {"admin", "cluster"}  # Certificates used only by these are not given to workers.
INTERVAL: Final = 1.0  # Polling interval, in seconds.
PATIENCE: Final = 10.0  # Seconds that files may be invalid while they are being replaced.
SOON: Final = 14 * 86_400.0  # Warn this many seconds before a certificate expires,
SOON_SHARE: Final = 1 / 6  # but only once less than this fraction of its lifetime remains.
DAILY: Final = 86_400.0  # Interval between those warnings.
AGAIN_SECONDS: Final = 60.0  # Delay before unusable files are read again.

Key = tuple[str, ...]  # (certificate path, key path), or (CA bundle path,).


@dataclass(slots=True)
class _Held:
    """The last good version of a certificate or CA bundle, and the state of its files."""

    value: Pair | Bundle | None  # None if it has not been readable since startup.
    stamp: Stamp = ()
    bad_since: float | None = None  # On the monotonic clock.
    error: str | None = None  # Why the version on disk was rejected.
    again_at: float = inf  # When to read the files again even if unchanged, in Unix time.
    warned: float = 0.0


class OutOfDateError(BadCertificateError):
    """
    The certificate on disk is expired or not yet valid, while the loaded one is valid.

    `until` is the Unix time at which it becomes valid, or infinity if it has expired.
    """

    def __init__(self, message: str, hint: str, until: float = inf) -> None:
        super().__init__(message, hint)
        self.until = until


class CertificateStore:
    """
    The certificates and CA bundles that the active config references.

    `current` is the input for config snapshots, and is replaced by a new object on every change.
    `on_change` is called when polling causes such a change. `wall` returns Unix time.
    """

    def __init__(
        self,
        wall: Callable[[], float],
        on_change: Callable[[], None],
        patience: float = PATIENCE,
    ) -> None:
        self._wall = wall
        self._on_change = on_change
        self._patience = patience
        self._held: dict[Key, _Held] = {}
        self._prepared: dict[Key, _Held] = {}
        self._before: dict[Key, _Held] = {}  # From the previous config, in case it is restored.
        self._users: dict[Key, list[str]] = {}
        self._contexts: dict[tuple[object, ...], ssl.SSLContext] = {}
        self.current = NO_CERTIFICATES
        self.account: Account | None = None  # The ACME account, if the config uses ACME.
        self.failed: dict[Key, str] = {}  # Errors of failed ACME orders.

    # Updates

    def restore(self, parts: Mapping[str, bytes]) -> None:
        """Restore the previous controller's certificates, in case the files are now invalid."""
        for files, plain in orjson.loads(parts.get(PART, b"[]")):
            pem = parts.get(TLS + plain["digest"])
            if "pem" in plain:
                pem = plain["pem"].encode("latin-1")
            if pem is not None and len(files) == 2:
                names = tuple(plain["names"])
                pair = Pair(plain["digest"], names, plain["starts"], plain["ends"], pem)
                self._held[tuple(files)] = _Held(pair)
            elif pem is not None:
                self._held[tuple(files)] = _Held(Bundle(plain["digest"], pem))

    async def prepare(self, config: Config, *, lenient: bool = False) -> None:
        """
        Read every certificate that `config` references, before the config is activated.

        ACME certificates may be missing, since they are obtained later. With `lenient`, any other
        unreadable file is logged, and its restored version is used if there is one.

        Raises:
            BadCertificateError: A file is unusable and `lenient` is False.
        """
        self._prepared = {}
        await asyncio.to_thread(account_of, config)
        ordered = set(ordered_names(config).values())
        for key in _wanted(config):
            held, stamp = self._held.get(key) or _Held(None), stamp_of(key)
            try:
                self._prepared[key] = await asyncio.to_thread(self._read, key, held)
            except OutOfDateError:
                self._prepared[key] = held  # The next `look` detects and reports this.
            except BadCertificateError as error:
                if key in ordered:
                    self._prepared[key] = held if held.value else _Held(None, stamp)
                    continue
                if not lenient:
                    raise
                self._prepared[key] = replace(held, error=error.message)
                log.error("%s: %s", error.message, _instead(held))

    def follow(self, config: Config) -> None:
        """Switch to `config`, which must have been passed to `prepare` or be the previous one."""
        wanted = _wanted(config)
        self._users, self.account = wanted, account_of(config)
        known = {**self._before, **self._held, **self._prepared}
        self._before, self._prepared = self._held, {}
        self._held = {key: known[key] for key in wanted}
        self._show()

    async def run(self) -> None:
        """Poll the files until cancelled."""
        while True:
            await asyncio.sleep(INTERVAL)
            await self.look()

    async def look(self) -> None:
        """Check all files once, and load those that have changed and are valid."""
        changed, known = False, tuple(self._held.items())
        # Use one thread call: with 1,000 hostnames, a call for each would cost a seventh of a core.
        stamps = await asyncio.to_thread(lambda: [stamp_of(key) for key, _ in known])
        for (key, held), stamp in zip(known, stamps, strict=True):
            self._warn_of_end(key, held)
            now = self._wall()
            if stamp == held.stamp and held.bad_since is None and now < held.again_at:
                continue
            changed |= await self._take_up(key, held, stamp)
        if changed or self.current.out_of_date != self._out_of_date():
            self._show()
            self._on_change()

    async def _take_up(self, key: Key, held: _Held, stamp: Stamp) -> bool:
        try:
            found = await asyncio.to_thread(self._read, key, held)
        except BadCertificateError as error:
            self._refuse(key, held, stamp, error)
            return False
        if self._held.get(key) is not held:
            return False  # A reload happened in the meantime.
        self._held[key] = found
        self._prepared.pop(key, None)  # Drop the older version that a dry run may have left.
        if held.error is not None:
            log.info("%s: the file on disk is valid again", key[0])
        assert found.value is not None, "the certificate must have been loaded"
        if held.value is not None and found.value.digest == held.value.digest:
            return held.error is not None
        log.info("%s changed on disk and was reloaded", key[0])
        return True

    def _refuse(self, key: Key, held: _Held, stamp: Stamp, error: BadCertificateError) -> None:
        now = time.monotonic()
        if held.bad_since is None:
            held.bad_since = now
        elif now - held.bad_since >= self._patience:
            # Stop retrying on every poll, until the files change again.
            held.bad_since, held.stamp = None, stamp
            # The read may have failed because of a temporary disk error, so retry later.
            again_at = self._wall() + AGAIN_SECONDS
            held.again_at = error.until if isinstance(error, OutOfDateError) else again_at
            if held.error != error.message:
                log.error("%s: %s", error.message, _instead(held))
            held.error = error.message

    def _read(self, key: Key, before: _Held) -> _Held:
        stamp = stamp_of(key)  # Stat before reading, so that a later change is detected.
        if len(key) == 1:
            return _Held(read_bundle(key[0]), stamp)
        found, now = read_pair(*key), self._wall()
        if isinstance(before.value, Pair) and _is_valid(before.value, now):
            if found.ends <= now:
                raise OutOfDateError(
                    f"{key[0]} expired at {day_of(found.ends)}", "renew the certificate"
                )
            if found.starts > now:
                words = f"{key[0]} is not valid before {day_of(found.starts)}"
                raise OutOfDateError(
                    words, "it will be loaded automatically at that time", found.starts
                )
        return _Held(found, stamp)

    def _warn_of_end(self, key: Key, held: _Held) -> None:
        now = self._wall()
        if now - held.warned > DAILY and (words := self._end_of(key, held)):
            held.warned = now
            log.warning("the certificate %s", words)

    def _end_of(self, key: Key, held: _Held) -> str | None:
        """Return a warning if a certificate expires soon, has expired or is not yet valid."""
        now, pair = self._wall(), held.value
        if isinstance(pair, Pair) and pair.starts > now:
            return f"{key[0]} is not valid before {day_of(pair.starts)}: check the system clock"
        # Short-lived certificates are renewed in their last days, so scale the threshold.
        if not isinstance(pair, Pair) or pair.ends - now >= min(
            SOON, (pair.ends - pair.starts) * SOON_SHARE
        ):
            return None
        if pair.ends <= now:
            return f"{key[0]} expired at {day_of(pair.ends)}: renew it"
        return f"{key[0]} expires in {(pair.ends - now) / 86_400:.1f} days: renew it"

    def _show(self) -> None:
        self._contexts.clear()
        pairs, bundles, parts = {}, {}, {}
        for key, held in self._held.items():
            if self._is_ours(key):
                continue
            value = held.value
            if value is None:
                continue
            parts[TLS + value.digest] = value.pem
            if isinstance(value, Pair):
                pairs[key[0], key[1]] = CertificateRef(value.digest, value.names)
            else:
                bundles[key[0]] = value.digest
        self.current = Certificates(
            pairs,
            bundles,
            parts,
            self.account.thumbprint if self.account else "",
            self._out_of_date(),
        )

    def _out_of_date(self) -> frozenset[Key]:
        now = self._wall()
        return frozenset(
            key
            for key, held in self._held.items()
            if isinstance(held.value, Pair) and not _is_valid(held.value, now)
        )

    def _is_ours(self, key: Key) -> bool:
        users = self._users.get(key, [])
        return users != [] and OURS.issuperset(users)

    # Queries

    def pair(self, key: Key) -> Pair | None:
        """Return the certificate being served, regardless of what is on disk now."""
        held = self._held.get(key)
        return held.value if held is not None and isinstance(held.value, Pair) else None

    def is_lost(self, key: Key) -> bool:
        """Return whether the files are missing or unusable, so that any copy is only in memory."""
        return (held := self._held.get(key)) is not None and held.error is not None

    def to_part(self) -> bytes:
        """Serialise the state for the next controller. PEM data for workers has its own parts."""
        plain = []
        for key, held in self._held.items():
            value = held.value
            if value is None:
                continue
            about: dict[str, Any] = {"digest": value.digest}
            if isinstance(value, Pair):
                about |= {"names": value.names, "starts": value.starts, "ends": value.ends}
            if self._is_ours(key):
                about["pem"] = value.pem.decode("latin-1")
            plain.append((key, about))
        return orjson.dumps(plain)

    def standing(self) -> list[dict[str, Any]]:
        """Return each certificate's status: its users, hostnames, validity period and errors."""
        return [
            {
                "used_by": users,
                "cert": key[0],
                "names": list(held.value.names) if isinstance(held.value, Pair) else [],
                "starts": held.value.starts if isinstance(held.value, Pair) else None,
                "expires": held.value.ends if isinstance(held.value, Pair) else None,
                "error": error,
                "trouble": f"{error}: {_instead(held)}" if error else self._end_of(key, held),
            }
            for key, users in self._users.items()
            if (held := self._held.get(key)) is not None
            for error in [held.error or self.failed.get(key)]
        ]

    def context(self, config: Config, upstream: str) -> ssl.SSLContext:
        """Return the TLS context for an upstream's health checks, with the workers' settings."""
        policy = config.upstream[upstream]
        tls = policy.tls
        http2 = policy.protocol == HTTP2 or (policy.health and policy.health.type == "grpc")
        ca = self._held[tls.ca,].value if tls.ca else None
        authorities = (ca.pem if ca else b"") if tls.ca else None
        pair = self._held[tls.cert, tls.key].value if tls.cert else None
        terms = (tls.verify, authorities, pair and pair.digest, http2)
        context = self._contexts.get(terms)
        if context is None:
            context = self._contexts[terms] = client_context(
                verify=tls.verify,
                authorities=authorities,
                pair=pair.pem if pair else b"",
            )
            if http2:
                context.set_alpn_protocols([HTTP2])
        return context

    def admin_context(self, config: Config) -> ssl.SSLContext | None:
        """Return the TLS context of the admin API, or None if it does not use TLS."""
        tls = config.admin.tls
        if tls is None:
            return None
        context = self._contexts.get(("admin",))
        if context is None:
            context = self._contexts["admin",] = new_context(ssl.PROTOCOL_TLS_SERVER)
            # Disable session tickets, so that each connection must present its client certificate.
            context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
            context.num_tickets = 0
            context.set_alpn_protocols(ALPN)
            if ca := config.admin.client_ca:
                context.verify_mode = ssl.CERT_REQUIRED
                if authorities := self._held[ca,].value:
                    context.load_verify_locations(cadata=authorities.pem.decode())
            if pair := self._held[tls.cert, tls.key].value:
                load_pair(context, pair.pem)
        return context


def _wanted(config: Config) -> dict[Key, list[str]]:
    """Map each certificate and CA bundle in a config to the sections that use it."""
    wanted: defaultdict[Key, list[str]] = defaultdict(list)
    for name, listener in config.listener.items():
        for files in (each for pair in listener.tls for each in pair.files()):
            wanted[files].append(f"listener.{name}")
        if listener.client_ca:
            wanted[listener.client_ca,].append(f"listener.{name}")
    if tls := config.admin.tls:
        wanted[tls.cert, tls.key].append("admin")
        if config.admin.client_ca:
            wanted[config.admin.client_ca,].append("admin")
    if group := group_tls(config):
        wanted[group.cert, group.key].append("cluster")
        wanted[group.ca,].append("cluster")
    for name, upstream in config.upstream.items():
        if upstream.tls.cert:
            wanted[upstream.tls.cert, upstream.tls.key].append(f"upstream.{name}")
        if upstream.tls.ca:
            wanted[upstream.tls.ca,].append(f"upstream.{name}")
    return dict(sorted(wanted.items()))


def _instead(held: _Held) -> str:
    if held.value is None:
        return "no previous version is available to use instead"
    until = f" until {day_of(held.value.ends)}" if isinstance(held.value, Pair) else ""
    return f"the previous version stays in use{until}"


def _is_valid(pair: Pair, now: float) -> bool:
    return pair.starts <= now < pair.ends
