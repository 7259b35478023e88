"""
Requires HTTP Basic authentication (RFC 7617).

Password hashes are deliberately slow, taking 50 to 250 ms of CPU time, so they are verified in a
small thread pool. Successful verifications are cached and shared by all workers, so a typical
request costs one lookup. Response times do not reveal whether a user name exists.

A client that guesses passwords delays only itself: recently verified credentials have priority, and
other clients take turns. A request that waits too long gets a 503, and its retry uses the result of
the verification.
"""

from __future__ import annotations

import asyncio
import base64
import os
import re
import secrets
from collections.abc import Awaitable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b
from typing import Final

from lb.net.admission import Admission
from lb.net.ip import network_of
from lb.plugin import (
    Duration,
    HeaderName,
    Headers,
    Network,
    Networks,
    Plugin,
    PublicText,
    Reply,
    Request,
    Secret,
    option,
    reply,
)
from lb.plugin.external import follow, library, read_file, set_or_remove
from lb.plugin.md5_crypt import MAGIC, matches

REMEMBERED_MAX: Final = 10_000  # Cached valid credentials per worker.
LATELY_S: Final = 86_400.0  # How long verified credentials have priority in the queue.
WAITING_MAX: Final = 32  # Queue length. When it is full, the client with most entries gets a 503.
WAIT_S = 20.0  # Maximum wait for a verification; a hook may take 30 s. Not Final: tests patch it.
RETRY_AFTER_S: Final = 2
SAID_EVERY_S: Final = 10.0  # Minimum interval between logged verification errors.
CREDENTIALS_MAX: Final = 2_048  # Longer Authorization values are rejected.
FILE_BYTES_MAX: Final = 4 * 1024 * 1024
BCRYPT_BYTES: Final = 72  # bcrypt uses only this many bytes of a password.
COST_MAX: Final = 16  # A bcrypt cost that takes about five seconds.
WORK_KIB_MAX: Final = 8 * 1024 * 1024  # argon2 memory times passes; also about five seconds.
_BCRYPT: Final = re.compile(r"\$2[aby]\$(\d\d)\$[./A-Za-z0-9]{53}")
_APR1: Final = re.compile(r"\$apr1\$[./A-Za-z0-9]{1,8}\$[./A-Za-z0-9]{22}")
_ARGON2: Final = re.compile(r"\$argon2(?:id|i|d)\$")
_NAME: Final = re.compile(r"[^\x00-\x1f\x7f:]{1,255}")
_REALM: Final = re.compile(r"[ -~]{1,255}")

Users = dict[bytes, str]


@dataclass(eq=False)
class _Look:
    """A pending password verification. `verdict` resolves to None if it could not be run."""

    hash: str
    password: bytes
    proof: bytes  # b"" for an unknown user
    verdict: asyncio.Future[bool | None]


class BasicAuth(Plugin["BasicAuth.Config"]):
    """Authenticates requests against a user list, and caches verified credentials."""

    name = "basic_auth"

    @dataclass
    class Config:
        """The settings of this plugin."""

        file: str = option("Absolute path of a password file, as written by `htpasswd -B`.", "")
        users: dict[str, Secret] = option(
            "User names and their password hashes, as an alternative to `file`.", {}
        )
        realm: PublicText = option(
            "Realm name that is sent in the WWW-Authenticate header.", "restricted"
        )
        user_header: HeaderName | None = option(
            "Request header that passes the authenticated user name to the backend.", None
        )
        strip: bool = option(
            "Remove the Authorization header before forwarding the request.", False
        )
        allow: list[Network] = option("Client addresses or CIDR ranges that need no password.", [])
        cache_ttl: Duration = option("How long verified credentials are cached.", 300.0)
        max_concurrent: int = option("Maximum number of concurrent password checks per worker.", 2)

        def __post_init__(self) -> None:
            if bool(self.file) == bool(self.users):
                raise ValueError("exactly one of `file` and `users` must be set")
            if self.file and not os.path.isabs(self.file):
                raise ValueError(f"file must be an absolute path, but is {self.file}")
            if _REALM.fullmatch(self.realm) is None:
                raise ValueError("realm must have 1 to 255 printable ASCII characters")
            if not 1 <= self.max_concurrent <= 64:
                raise ValueError("max_concurrent must be between 1 and 64")
            if self.user_header is not None:
                Headers(b"", b"").set(self.user_header, "")
            for name, hash_ in self.users.items():
                _judge(name, hash_, f"users.{name}")

    def start(self) -> None:
        """Load the users and create the thread pool."""
        config = self.config
        self.identity_headers = (config.user_header,) if config.user_header is not None else ()
        self._allowed = Networks(config.allow)
        self._key = secrets.token_bytes(32)
        self._good: dict[bytes, tuple[str, float]] = {}
        # The time of the last successful verification in any worker, keyed by `_proof`.
        self._right = self.ctx.table("right")
        self._running: dict[bytes, _Look] = {}
        self._waiting: Admission[_Look] = Admission(WAITING_MAX)
        self._free = config.max_concurrent
        self._said = -SAID_EVERY_S
        self._pool = ThreadPoolExecutor(config.max_concurrent, "lb-basic-auth")
        self._verified = self.ctx.count("verified")
        self._refused = self.ctx.count("refused")
        self._busy = self.ctx.count("busy")
        realm = config.realm.replace("\\", "\\\\").replace('"', '\\"')
        fields = {"WWW-Authenticate": f'Basic realm="{realm}", charset="UTF-8"'}
        self._challenge = reply(401, fields)
        self._too_many = reply(503, {"Retry-After": str(RETRY_AFTER_S)}, outcome="resource_limited")
        if config.file:
            follow(self, config.file, self._read, "the previous user list")
        else:
            self._take({name.encode(): hash_ for name, hash_ in config.users.items()})

    def stop(self) -> None:
        """Cancel queued verifications and shut down the thread pool."""
        while (look := self._waiting.call()) is not None:
            look.verdict.cancel()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _read(self) -> None:
        self._take(_users_in(self.config.file))

    def _take(self, users: Users) -> None:
        """Replace the user list, and warn about weak hashes."""
        self._users = users
        self._good.clear()
        self._running = {}
        if weak := sum(each.startswith(MAGIC) for each in self._users.values()):
            self.ctx.log.warning(
                "basic_auth: %d of %d password hashes use $apr1$, which is easy to crack;"
                " replace them with `htpasswd -B`",
                *(weak, len(self._users)),
            )

    def on_request(self, req: Request) -> Reply | Awaitable[Reply | None] | None:
        """Accept cached credentials, return a challenge, or start an asynchronous verification."""
        if req.client in self._allowed:
            self._let_in(req, None)
            return None
        given = req.headers.all("authorization")
        if len(given) != 1 or len(given[0]) > CREDENTIALS_MAX:
            return self._challenge
        mark = blake2b(given[0].encode("latin-1"), digest_size=16, key=self._key).digest()
        known = self._good.get(mark)
        if known is not None:
            name, until = known
            if self.ctx.now() < until:
                self._let_in(req, name)
                return None
            del self._good[mark]
        return self._look_into(req, given[0], mark)

    def _let_in(self, req: Request, name: str | None) -> None:
        if self.config.user_header is not None:
            set_or_remove(req.headers, self.config.user_header, name)
        if self.config.strip:
            req.headers.remove("authorization")

    def _look_into(
        self, req: Request, given: str, mark: bytes
    ) -> Reply | Awaitable[Reply | None] | None:
        found = _credentials_in(given)
        users = self._users
        if found is None or not users:
            self._refused()
            return self._challenge
        name, password = found
        proof = _proof(users[name], password) if name in users else b""
        right = self._right.get(proof) if proof else 0.0
        now = self.ctx.now()
        if right and now < right + self.config.cache_ttl:
            if len(self._good) >= REMEMBERED_MAX:
                del self._good[next(iter(self._good))]
            text = name.decode("latin-1")  # Latin-1 preserves the received bytes in a header.
            self._good[mark] = (text, right + self.config.cache_ttl)
            self._let_in(req, text)
            return None
        look = self._running.get(mark)
        if look is None:
            hash_ = users.get(name) or self._hash_for(name)
            look = self._running[mark] = _Look(hash_, password, proof, _future())
            running = self._running
            look.verdict.add_done_callback(lambda _: running.pop(mark, None))
            self._enter(look, req.client, known=bool(right) and now < right + LATELY_S)
        return self._verdict(req, look, name)

    def _hash_for(self, name: bytes) -> str:
        """Pick a real user's hash for an unknown name, consistently, so that timing is the same."""
        drawn = int.from_bytes(blake2b(name, digest_size=8, key=self._key).digest(), "little")
        return list(self._users.values())[drawn % len(self._users)]

    def _enter(self, look: _Look, client: str, *, known: bool) -> None:
        """Queue a verification, which may evict another one."""
        gone = self._waiting.enter(look, network_of(client), known=known)
        if gone is not None:
            gone.verdict.set_result(None)
        self._work()

    def _work(self) -> None:
        """Start queued verifications while threads are free."""
        loop = asyncio.get_running_loop()
        while self._free and (look := self._waiting.call()) is not None:
            try:
                done = loop.run_in_executor(self._pool, _matches, look.hash, look.password)
            except RuntimeError as error:  # The system cannot start another thread.
                self._fail(look, error)
                continue
            self._free -= 1
            self._verified()
            done.add_done_callback(partial(self._done, look))

    def _done(self, look: _Look, done: asyncio.Future[bool]) -> None:
        self._free += 1
        if done.cancelled():
            look.verdict.cancel()
        elif (error := done.exception()) is not None:
            self._fail(look, error)
        else:
            right = done.result() and bool(look.proof)
            if right:  # Cache it even if the request has timed out, because the client will retry.
                self._right.put(look.proof, self.ctx.now())
            look.verdict.set_result(right)
        self._work()

    def _fail(self, look: _Look, error: BaseException) -> None:
        """Respond with 503 instead of raising, or an attacker could get the plugin disabled."""
        look.verdict.set_result(None)
        if self.ctx.now() - self._said >= SAID_EVERY_S:
            self._said = self.ctx.now()
            self.ctx.log.error("basic_auth: cannot verify a password: %s", error)

    async def _verdict(self, req: Request, look: _Look, name: bytes) -> Reply | None:
        try:
            right = await asyncio.wait_for(asyncio.shield(look.verdict), WAIT_S)
        except TimeoutError:
            right = None
        if right is None:
            self._busy()
            return self._too_many
        if not right:
            self._refused()
            return self._challenge
        self._let_in(req, name.decode("latin-1"))
        return None


def _future() -> asyncio.Future[bool | None]:
    return asyncio.get_running_loop().create_future()


def _proof(hash_: str, password: bytes) -> bytes:
    """Return a digest of a hash and its password that is the same in every worker."""
    return blake2b(password, digest_size=16, key=blake2b(hash_.encode()).digest()).digest()


def _credentials_in(given: str) -> tuple[bytes, bytes] | None:
    """Parse an Authorization value into user name and password. Return None if it is invalid."""
    scheme, _, rest = given.partition(" ")
    if scheme.lower() != "basic":
        return None
    try:
        octets = base64.b64decode(rest.strip(" "), validate=True)
    except ValueError:
        return None
    name, colon, password = octets.partition(b":")
    fine = colon and _NAME.fullmatch(name.decode("latin-1")) and b"\0" not in password
    return (name, password) if fine else None


def _matches(hash_: str, password: bytes) -> bool:
    """Verify a password against an apr1, bcrypt or argon2 hash. This call blocks."""
    if hash_.startswith(MAGIC):
        return matches(hash_, password)
    if hash_.startswith("$2"):
        return bool(library("bcrypt").checkpw(password[:BCRYPT_BYTES], hash_.encode()))
    argon2 = library("argon2", "argon2-cffi")
    try:
        return bool(argon2.PasswordHasher().verify(hash_, password))
    except argon2.exceptions.VerifyMismatchError:
        return False


def _users_in(file: str) -> Users:
    """Read a file of NAME:HASH lines. Raise ValueError, with the line number, if one is invalid."""
    content = read_file(file, FILE_BYTES_MAX)
    users: Users = {}
    for number, line in enumerate(map(bytes.strip, content.split(b"\n")), 1):
        if not line or line.startswith(b"#"):
            continue
        name, _, hash_ = line.partition(b":")
        where = f"{file}:{number}"
        _judge(name.decode("latin-1"), hash_.decode("latin-1"), where)
        if name in users:
            raise ValueError(f"{where}: duplicate user name")
        users[name] = hash_.decode()
    return users


def _judge(name: str, hash_: str, where: str) -> None:
    """Raise ValueError if a user name or hash is invalid, or the hash is too costly to verify."""
    if _NAME.fullmatch(name) is None:
        raise ValueError(
            f"{where}: a user name must have 1 to 255 characters, without colons or"
            " control characters"
        )
    bcrypt = _BCRYPT.fullmatch(hash_)
    if bcrypt is not None:
        library("bcrypt")
        if not 4 <= int(bcrypt[1]) <= COST_MAX:
            raise ValueError(f"{where}: the bcrypt cost must be between 4 and {COST_MAX}")
        return
    if _APR1.fullmatch(hash_) is not None:
        return
    if _ARGON2.match(hash_) is None:
        raise ValueError(
            f"{where}: the hash is neither bcrypt nor argon2; create one with `htpasswd -B`"
        )
    argon2 = library("argon2", "argon2-cffi")
    try:
        cost = argon2.extract_parameters(hash_)
    except (argon2.exceptions.InvalidHash, ValueError):
        raise ValueError(f"{where}: the argon2 hash is incomplete") from None
    if cost.memory_cost * cost.time_cost > WORK_KIB_MAX:
        raise ValueError(f"{where}: verifying this argon2 hash would take too much memory or time")
