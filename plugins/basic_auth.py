"""
Requires HTTP Basic authentication (RFC 7617).

Hashes of passwords are made to be slow, 50 to 250 ms of a core. They are worked out in threads of
their own, few at once, and what was right is remembered for a while, by all workers: the usual
request costs one lookup. Nobody learns from the time that an answer takes whether a name is known.

Who guesses waits for himself: those who were right of late go first, then clients take turns. Who
has waited for long is asked to come again, and finds then what came of his hash.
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

from lb.admission import Admission
from lb.http1.ip import network_of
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

REMEMBERED_MAX: Final = 10_000  # Credentials that were right, a worker.
LATELY_S: Final = 86_400.0  # For so long they go before others who wait for a thread.
WAITING_MAX: Final = 32  # That wait for one; beyond, 503 for whose client has most of them.
WAIT_S = 20.0  # For a hash: a hook may take 30. Not Final, as tests set it.
RETRY_AFTER_S: Final = 2
SAID_EVERY_S: Final = 10.0  # That a hash can't be worked out.
CREDENTIALS_MAX: Final = 2_048  # Characters of the field; longer ones are wrong.
FILE_BYTES_MAX: Final = 4 * 1024 * 1024
BCRYPT_BYTES: Final = 72  # What of a password bcrypt looks at.
COST_MAX: Final = 16  # Of bcrypt: some five seconds.
WORK_KIB_MAX: Final = 8 * 1024 * 1024  # Of argon2, memory times passes: likewise.
_BCRYPT: Final = re.compile(r"\$2[aby]\$(\d\d)\$[./A-Za-z0-9]{53}")
_APR1: Final = re.compile(r"\$apr1\$[./A-Za-z0-9]{1,8}\$[./A-Za-z0-9]{22}")
_ARGON2: Final = re.compile(r"\$argon2(?:id|i|d)\$")
_NAME: Final = re.compile(r"[^\x00-\x1f\x7f:]{1,255}")
_REALM: Final = re.compile(r"[ -~]{1,255}")

Users = dict[bytes, str]


@dataclass(eq=False)
class _Look:
    """At one client's credentials. `verdict`: None where others went first."""

    hash: str
    password: bytes
    proof: bytes  # b"" for a name that nobody has
    verdict: asyncio.Future[bool | None]


class BasicAuth(Plugin["BasicAuth.Config"]):
    """Knows users, and whose credentials were right of late."""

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
                raise ValueError("exactly one of file and users must be set")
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
        """Read the users."""
        config = self.config
        self.identity_headers = (config.user_header,) if config.user_header is not None else ()
        self._allowed = Networks(config.allow)
        self._key = secrets.token_bytes(32)
        self._good: dict[bytes, tuple[str, float]] = {}
        # When who has a password was last right, by any worker: see `_proof`.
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
        """Let the threads end."""
        while (look := self._waiting.call()) is not None:
            look.verdict.cancel()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _read(self) -> None:
        self._take(_users_in(self.config.file))

    def _take(self, users: Users) -> None:
        """Let these in from now on; speak of hashes that who has them can guess by the billion."""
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
        """Let in who is known; ask for credentials; or have them looked at, which takes time."""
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
            text = name.decode("latin-1")  # Octets as they came: a header has no characters.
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
        """Return one of the others', always the same for a name: it takes as long as theirs."""
        drawn = int.from_bytes(blake2b(name, digest_size=8, key=self._key).digest(), "little")
        return list(self._users.values())[drawn % len(self._users)]

    def _enter(self, look: _Look, client: str, *, known: bool) -> None:
        """Have a hash worked out in its turn."""
        gone = self._waiting.enter(look, network_of(client), known=known)
        if gone is not None:
            gone.verdict.set_result(None)
        self._work()

    def _work(self) -> None:
        """Give the free threads something to do."""
        loop = asyncio.get_running_loop()
        while self._free and (look := self._waiting.call()) is not None:
            try:
                done = loop.run_in_executor(self._pool, _matches, look.hash, look.password)
            except RuntimeError as error:  # The machine has no thread left.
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
            if right:  # Also where he waits no more: he will come again.
                self._right.put(look.proof, self.ctx.now())
            look.verdict.set_result(right)
        self._work()

    def _fail(self, look: _Look, error: BaseException) -> None:
        """Put somebody off: were it our failure, whoever guesses could have us switched off."""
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
    """Return what only a hash and its password give together, and no other worker's differs."""
    return blake2b(password, digest_size=16, key=blake2b(hash_.encode()).digest()).digest()


def _credentials_in(given: str) -> tuple[bytes, bytes] | None:
    """Return name and password, None if it is no such thing."""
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
    """Whether it is the password."""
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
    """Read lines of NAME:HASH. ValueError with the line that is wrong."""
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
    """Refuse what is no name or no hash, or one that would take for ever. ValueError."""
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
