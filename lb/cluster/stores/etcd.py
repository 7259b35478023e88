"""
A `Journal` in etcd, accessed through the gRPC JSON gateway.

Each entry is a key that is written once, and its position is its mod revision. The `head` key is
written in the same transaction, so it gives the last position. New entries arrive through a watch.
A watch can stall, be cancelled, or wait for a revision from a different history. It is therefore
always restarted from a range read, and the reader also polls the last position.
"""

import secrets
import ssl
from base64 import b64decode, b64encode
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from http import HTTPStatus
from io import BytesIO
from typing import Any, Final

import aiohttp
import orjson

from lb.cluster.stores.journal import (
    CALL_TIMEOUT_S,
    PAGE_ENTRIES,
    SNAPSHOT_BYTES_MAX,
    EntriesCompacted,
    JournalEntry,
    StoredSnapshot,
    StoreError,
    StoreFull,
    StoreUnavailable,
)
from lb.config.sections.store import StoreLocation
from lb.support.json_types import JsonDict
from lb.support.user_agent import USER_AGENT

ENTRY_BYTES_MAX: Final = 1_400_000  # etcd's default request limit is 1.5 MiB.
CHUNK_BYTES: Final = 512 << 10  # Snapshot bytes per key.
OPERATIONS_MAX: Final = 128  # Maximum operations per transaction.
RESPONSE_BYTES_MAX: Final = 1 << 30  # Fits a page of maximum-size entries in base64.
QUOTED_BYTES_MAX: Final = 200  # Of a response that is not from etcd's JSON API.

UNKNOWN, DEADLINE, DENIED, EXHAUSTED, UNAUTHENTICATED = 2, 4, 7, 8, 16  # gRPC status codes.
CANCELLED, INVALID, INTERNAL, UNAVAILABLE = 1, 3, 13, 14
# Transient errors. A server that is shutting down returns CANCELLED.
TRANSIENT_CODES = (CANCELLED, UNKNOWN, DEADLINE, INTERNAL, UNAVAILABLE)
# The messages for a token from before a change of users or roles, and for none after `etcdctl auth enable`.
NEEDS_NEW_TOKEN = ("auth store is old", "user name is empty")


class EtcdJournal:
    """A cluster's keys under the store URL's path. If `tls` is None, plain HTTP is used."""

    entry_bytes_max = ENTRY_BYTES_MAX

    def __init__(
        self, location: StoreLocation, password: str = "", tls: ssl.SSLContext | None = None
    ) -> None:
        self._servers = [f"http{'s' if tls else ''}://{server}" for server in location.servers]
        self._server_index = secrets.randbelow(len(location.servers))  # Spread instances across the servers.
        self._prefix = f"{location.path}/"
        self._user = location.user
        self._password = password
        self._token: str | None = None  # "" while etcd's authentication is off.
        self._tls = tls
        self._session: aiohttp.ClientSession | None = None

    async def open(self) -> None:
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=self._tls or True),
            headers={
                "Grpc-Metadata-Hasleader": "true",  # Fail if the server has no leader.
                "User-Agent": USER_AGENT,
            },
        )
        await self.last_position()

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()

    # --- Entries ------------------------------------------------------------------------------

    async def append(self, name: str, data: bytes) -> None:
        key = self._key(f"log/{name}")
        new = {"key": key, "target": "CREATE", "result": "EQUAL", "create_revision": "0"}
        puts = [
            {"request_put": {"key": key, "value": _to_base64(data)}},
            {"request_put": {"key": self._key("head")}},
        ]
        # A no-op if the key exists.
        await self._call_with_failover("kv/txn", {"compare": [new], "success": puts})

    async def last_position(self) -> int:
        kvs = await self._range(key=self._key("head"))
        return int(kvs[0]["mod_revision"]) if kvs else 0

    async def entries(self, start: int) -> AsyncGenerator[Sequence[JournalEntry]]:
        while True:
            page, revision = await self._read_page(start)
            if page:
                yield page
                start = page[-1].position
            if len(page) == PAGE_ENTRIES:
                continue
            # Watch from the read's revision, not from the last entry: other etcd clients write too,
            # so the entry's revision may have been compacted.
            async with aclosing(self._watch(revision + 1)) as pages:
                async for page in pages:
                    yield page
                    start = page[-1].position

    async def _read_page(self, start: int) -> tuple[Sequence[JournalEntry], int]:
        """Return a page of entries from position `start`, and the etcd revision of the read."""
        request = {
            **self._entries_key_range(),
            "min_mod_revision": str(start),
            "sort_target": "MOD",
            "sort_order": "ASCEND",
            "limit": str(PAGE_ENTRIES),
        }
        response = await self._call_with_failover("kv/range", request)
        page = [_decode_entry(kv) for kv in response.get("kvs", ())]
        if start and (not page or page[0].position != start):
            raise EntriesCompacted
        return page, int(response["header"]["revision"])

    async def _watch(self, start: int) -> AsyncGenerator[Sequence[JournalEntry]]:
        """Yield entries from revision `start` on. Return when a new range read is needed."""
        request = {**self._entries_key_range(), "start_revision": str(start), "filters": ["NODELETE"]}
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CALL_TIMEOUT_S)
        body = {"create_request": request}
        try:
            async with self._post("watch", body, timeout) as response:
                rest = bytearray()
                async for data in response.content.iter_any():
                    rest += data
                    if b"\n" not in data:
                        if len(rest) > RESPONSE_BYTES_MAX:
                            return
                        continue
                    *lines, last = bytes(rest).split(b"\n")
                    rest = bytearray(last)
                    page = []
                    for line in lines:
                        result = orjson.loads(line).get("result")
                        if result is None or result.get("canceled"):
                            return
                        page += [_decode_entry(event["kv"]) for event in result.get("events", ())]
                    if page:
                        yield page
        except aiohttp.ClientError, TimeoutError, OSError, ValueError:
            self._rotate_server()

    async def trim(self, position: int) -> None:
        kvs = await self._range(
            **self._entries_key_range(),
            max_mod_revision=str(position - 1),
            sort_target="MOD",
            sort_order="ASCEND",
            keys_only=True,
        )
        for at in range(0, len(kvs), OPERATIONS_MAX):
            batch = kvs[at : at + OPERATIONS_MAX]
            deletes = [{"request_delete_range": {"key": kv["key"]}} for kv in batch]
            await self._call_with_failover("kv/txn", {"success": deletes})

    # --- Snapshots ----------------------------------------------------------------------------

    async def snapshot(self) -> StoredSnapshot | None:
        seen = ""
        while kvs := await self._range(key=self._key("snapshot")):
            manifest, parts = orjson.loads(b64decode(kvs[0]["value"])), []
            for number in range(manifest["chunks"]):
                chunk = await self._range(key=self._chunk_key(manifest["name"], number))
                parts += [b64decode(kv["value"]) for kv in chunk]
            if len(parts) == manifest["chunks"]:
                return StoredSnapshot(manifest["position"], b"".join(parts), int(kvs[0]["mod_revision"]))
            if manifest["name"] == seen:  # A different name means that the snapshot was replaced.
                raise StoreError(
                    "parts of the registry snapshot in etcd are missing", "restore etcd from a backup"
                )
            seen = manifest["name"]
        return None

    async def save(self, data: bytes, position: int, replaces: int) -> bool:
        assert len(data) <= SNAPSHOT_BYTES_MAX, "internal error: the registry is too large for etcd"
        name = f"{position:020}-{secrets.token_hex(8)}"
        chunks = [data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES)]
        for number, chunk in enumerate(chunks):
            await self._call_with_failover(
                "kv/put", {"key": self._chunk_key(name, number), "value": _to_base64(chunk)}
            )
        manifest = orjson.dumps({"position": position, "name": name, "chunks": len(chunks)})
        key = self._key("snapshot")
        same = {"key": key, "target": "MOD", "result": "EQUAL", "mod_revision": str(replaces)}
        put = {"request_put": {"key": key, "value": _to_base64(manifest)}}
        get = {"request_range": {"key": key}}
        done = await self._call_with_failover(
            "kv/txn", {"compare": [same], "success": [put], "failure": [get]}
        )
        saved = bool(done.get("succeeded"))
        if not saved:  # An earlier attempt may have succeeded without a response.
            stored = done["responses"][0]["response_range"].get("kvs", ())
            saved = any(each["value"] == _to_base64(manifest) for each in stored)
        # Delete older chunks on success, or the new ones on failure.
        first, end = ("", name) if saved else (name, f"{name}0")
        obsolete = {"key": self._key(f"snapshots/{first}"), "range_end": self._key(f"snapshots/{end}")}
        await self._call_with_failover("kv/deleterange", obsolete)
        return saved

    # --- Calls --------------------------------------------------------------------------------

    def _key(self, name: str) -> str:
        return _to_base64(f"{self._prefix}{name}".encode())

    def _entries_key_range(self) -> JsonDict:
        """Return the key range of everything under `log/`. "0" follows "/" in ASCII."""
        return {"key": self._key("log/"), "range_end": self._key("log0")}

    def _chunk_key(self, name: str, number: int) -> str:
        return self._key(f"snapshots/{name}/{number:08}")

    async def _range(self, **request: Any) -> list[JsonDict]:
        return list((await self._call_with_failover("kv/range", request)).get("kvs", ()))

    async def _call_with_failover(self, path: str, body: JsonDict) -> JsonDict:
        """
        Send a request, failing over between servers. Raise StoreUnavailable if all are unavailable.
        """
        maybe_applied, reason, hint = False, "", ""
        for _ in self._servers:
            try:
                return await self._call_current_server(path, body)
            except StoreUnavailable as error:
                maybe_applied = maybe_applied or error.maybe_applied
                if error.hint or not hint:  # A known cause says more than another server's silence.
                    reason, hint = error.message, error.hint
                self._rotate_server()
            except StoreError as error:
                if maybe_applied:  # This server rejected it, but an earlier one may have applied it.
                    raise StoreUnavailable(error.message, error.hint) from None
                raise
        hint = hint or "check that etcd is running, has a leader, and is reachable"
        raise StoreUnavailable(reason, hint, maybe_applied=maybe_applied)

    async def _call_current_server(self, path: str, body: JsonDict) -> JsonDict:
        for can_retry in (True, False):
            if self._user and self._token is None:
                self._token = await self._authenticate()
            status, response = await self._send_request(path, body)
            if status == 200:
                return response
            code, message = _parse_error(status, response)
            needs_token = code == UNAUTHENTICATED or any(each in message for each in NEEDS_NEW_TOKEN)
            if not (self._user and needs_token and can_retry):
                raise self._to_store_error(code, message)
            self._token = None
        raise AssertionError("internal error: a retried etcd request ended without a result")

    async def _authenticate(self) -> str:
        """Return a new token, or "" if authentication is off, so that it can be enabled without a gap."""
        credentials = {"name": self._user, "password": self._password}
        status, response = await self._send_request("auth/authenticate", credentials)
        if status == 200:
            return str(response["token"])
        code, message = _parse_error(status, response)
        if "authentication is not enabled" in message:
            return ""
        raise self._to_store_error(code, message)

    def _to_store_error(self, code: int, message: str) -> StoreError:
        """Convert a gRPC status code and message to a StoreError."""
        at = self._servers[self._server_index]
        if code == EXHAUSTED and "space" in message:
            return StoreFull(
                f"etcd is full: {message}",
                "compact and defragment etcd, raise its quota, then run `etcdctl alarm disarm`; "
                "see docs/reference/cluster.md#etcd for the commands",
            )
        if "not supported for learner" in message:  # The code of this refusal changed in etcd 3.6.
            return StoreUnavailable(f"{at}: {message}", maybe_applied=False)
        if code in TRANSIENT_CODES or code == EXHAUSTED:
            return StoreUnavailable(f"{at}: {message}", maybe_applied=code in TRANSIENT_CODES)
        if code in (INVALID, DENIED, UNAUTHENTICATED):
            return StoreError(
                f"{at} denied access: {message}",
                "check cluster.store and cluster.store_password, and that the user may write "
                f"{self._prefix}*",
            )
        return StoreError(f"{at}: {message}", "see docs/reference/cluster.md#etcd")

    async def _send_request(self, path: str, body: JsonDict) -> tuple[int, JsonDict]:
        timeout = aiohttp.ClientTimeout(total=CALL_TIMEOUT_S)
        at = self._servers[self._server_index]
        try:
            async with self._post(path, body, timeout) as response:
                status, data = response.status, await response.read()
        except aiohttp.ClientConnectorError as error:
            raise StoreUnavailable(f"cannot reach {at}: {error.os_error}", maybe_applied=False) from None
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise StoreUnavailable(f"{at} is not responding: {str(error) or type(error).__name__}") from None
        with suppress(orjson.JSONDecodeError):
            if isinstance(document := orjson.loads(data), dict):
                return status, document
        raise _foreign_response_error(at, status, data)

    def _post(
        self, path: str, body: JsonDict, timeout: aiohttp.ClientTimeout
    ) -> aiohttp.client._RequestContextManager:
        assert self._session is not None, "internal error: the etcd connection is not open"
        headers = {"Authorization": self._token} if self._token else {}
        url = f"{self._servers[self._server_index]}/v3/{path}"
        data = BytesIO(orjson.dumps(body))  # aiohttp warns about large bodies passed as bytes.
        return self._session.post(url, data=data, timeout=timeout, headers=headers, allow_redirects=False)

    def _rotate_server(self) -> None:
        """Switch to the next server."""
        self._server_index = (self._server_index + 1) % len(self._servers)


def _parse_error(status: int, response: JsonDict) -> tuple[int, str]:
    """Return the gRPC status code and the message of an error response."""
    message = response.get("error") or response.get("message") or f"HTTP {status}"
    return response.get("code", UNAVAILABLE), str(message)


def _foreign_response_error(server: str, status: int, body: bytes) -> StoreUnavailable:
    """Describe a response that is not JSON, as from etcd's own HTTP server or a proxy in front of it."""
    text = " ".join(body[:QUOTED_BYTES_MAX].decode(errors="replace").split())
    if "CommonName" in text:
        hint = "use a client certificate without a common name (CN) in cluster.store_tls"
    elif "HTTPS server" in text:
        hint = "set cluster.store_tls"
    elif status == HTTPStatus.NOT_FOUND:
        hint = "use etcd's client port, and set enable-grpc-gateway to true in etcd's config"
    else:
        hint = "check that cluster.store has etcd's client port, and any proxy in front of etcd"
    is_refused = HTTPStatus.BAD_REQUEST <= status < HTTPStatus.INTERNAL_SERVER_ERROR
    message = f"{server} returned status {status}: {text or 'an empty response'}"
    return StoreUnavailable(message, hint, maybe_applied=not is_refused)


def _to_base64(data: bytes) -> str:
    return b64encode(data).decode()


def _decode_entry(kv: JsonDict) -> JournalEntry:
    return JournalEntry(int(kv["mod_revision"]), b64decode(kv.get("value", "")))
