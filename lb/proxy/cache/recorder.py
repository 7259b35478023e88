"""What stands between a backend and who asks it on a route with a cache: it keeps a copy."""

from __future__ import annotations

from enum import Enum
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.http1.caching import (
    Terms,
    changed_by,
    differs_by,
    judge,
    kept_lines,
    renewed,
    tags_of,
    variant,
    without_tags,
)
from lb.http1.framing import BodyReader, LengthBody, Octets
from lb.http1.head import ResponseHead, field_values
from lb.http1.quiet import brings_messages
from lb.http1.replies import Reply
from lb.proxy.bodies.stages import ResponseStage
from lb.proxy.cache.kept import PIECE, Kept, Teller

if TYPE_CHECKING:
    from lb.proxy.cache.cache import CacheView
    from lb.proxy.cache.flight import Flight
    from lb.proxy.cache.store import Place
    from lb.proxy.running import RunningExchange

PARTIAL: Final = frozenset({206, 304, 412, 416})  # what only some get of an answer
NO_ROOM: Final = "there is no room in cache.memory"
ALONE_S: Final = 120.0  # for which nobody waits for an answer that was for one client
FAILED_S: Final = 1.0  # the same after a failure


class Answer(Enum):
    """What becomes of a backend's answer."""

    AWAITED = 1
    PASSES = 2
    REPLACED = 3  # The client gets a kept one, and nothing of what comes.


_AWAITED: Final = Answer.AWAITED
_PASSES: Final = Answer.PASSES
_REPLACED: Final = Answer.REPLACED


class Recorder(ResponseStage):
    """
    Judges an answer, and keeps it if that may be.

    `old` is an answer that is over: its backend is asked whether it still holds, and it may stand
    in if there is no better one.
    """

    __slots__ = (
        "_ahead", "_answer", "_asked", "_cache", "_clogged", "_ended", "_exchange", "_flight",
        "_given", "_held", "_kept", "_number", "_old", "_pieces", "_place", "_teller",
    )  # fmt: skip
    __deletable__ = ("_exchange",)  # For mypyc.

    def __init__(
        self,
        cache: CacheView,
        exchange: RunningExchange,
        place: Place,
        flight: Flight | None,
        teller: Teller,
        old: Kept | None,
        now: float,
    ) -> None:
        self._cache = cache
        self._exchange = exchange
        self._place = place
        self._flight = flight  # None: nobody may wait for this one
        self._teller = teller
        self._old = old
        self._asked = now
        self._number = cache.all.purges.number
        self._kept: Kept | None = None  # while it is recorded
        self._pieces: list[bytes] = []
        self._held = 0  # octets of these
        self._answer = _AWAITED
        # What a client that does not read has still to get: at most `body_max`, and counted.
        self._ahead: list[Octets] = []
        self._clogged = False
        self._ended = False  # Nothing more comes.
        self._given: Kept | None = None  # which that is a part of

    # The answer.

    def send_head(
        self, head: ResponseHead, body: BodyReader | None, payload: Octets, now: float
    ) -> None:
        old, exchange, self._answer = self._old, self._exchange, _PASSES
        if old is not None and head.status == 304 and old.conditions:
            self._give(self._renew(old, head, now), "renewed", now)
        elif head.status >= 500 and self._stands_in(now):
            assert old is not None, "see _stands_in"
            self._fail(now)
            self._give(old, "stale", now)
            if not exchange.over and body is not None and not body.ends_in(b""):
                exchange.dismiss_backend(now)  # It may stop in the midst of its error.
                self.send_end(now)
        else:
            if head.status in PARTIAL:
                self._cache.count(exchange, "pass")  # It says nothing of the whole,
                if old is not None and head.status == 206:
                    self._cache.all.store.drop(old)  # but that this is another one.
                self._land()
            else:
                self._judge(head, now, open_ended=body is not None and body.open_ended)
                self._cache.count(exchange, "pass" if self._kept is None else "miss")
            if self._kept is None:
                exchange.leave(self)
            else:
                self._take(bytes(payload))
            self.after.send_head(self._marked(head), body, payload, now)

    def send_data(self, payload: Octets) -> None:
        if self._answer is _REPLACED:
            return
        data = bytes(payload)
        if self._kept is not None:
            self._take(data)
        if self._clogged:
            self._ahead.append(data)
        else:
            self.after.send_data(data)

    def send_end(self, now: float) -> None:
        kept, self._kept = self._kept, None
        if kept is not None:
            kept.fill(b"".join(self._pieces))
            left = sum(map(len, self._ahead))
            self._let_go()
            if self._cache.all.store.keep(kept):
                self._give_rest(kept, len(kept.body) - left, len(kept.body))
            else:
                self._refuse(NO_ROOM, now)
        self._land()
        if self._ahead:
            self._ended = True
        else:
            self.after.send_end(now)

    def send_reply(self, reply: Reply) -> None:
        """Learn that no backend has answered; or that its answer is not to be seen, nor whole."""
        if self._answer is not _AWAITED:
            self._stop()
            self.after.send_reply(reply)
            return
        self._answer = _PASSES
        now, old, exchange = monotonic(), self._old, self._exchange
        self._fail(now)
        if old is not None and reply.status >= 500 and self._stands_in(now):
            self._give(old, "stale", now)
            if not exchange.over:  # A plugin may have ended it.
                self.send_end(now)
        else:
            self._cache.count(exchange, "miss")
            self.after.send_reply(reply)

    # A slow client: what is recorded is here anyway, and others wait for it.

    def pause(self) -> bool:
        self._clogged = True
        return self._kept is not None or self._answer is _REPLACED or self._ended

    def resume(self) -> bool:
        self._clogged = False
        self._go_on()
        if self._ahead:
            return True
        if self._ended:
            self._ended = False
            self.after.send_end(monotonic())
            return True
        if self._kept is None and self._answer is not _REPLACED:
            self._let_go()
            self._exchange.leave(self)
        return False  # It may have had to wait.

    def _go_on(self) -> None:
        while self._ahead and not self._clogged:
            self.after.send_data(self._ahead.pop(0))

    def _give_rest(self, kept: Kept, at: int, end: int) -> None:
        """Have the client get these octets of a kept answer, which stays until it has."""
        if at < end:
            body = memoryview(kept.body)
            self._ahead = [body[each : min(each + PIECE, end)] for each in range(at, end, PIECE)]
            self._given = kept
            self._cache.all.store.pin(kept)

    def close(self) -> None:
        self._stop()
        if self._given is not None:
            self._cache.all.store.unpin(self._given)
        del self._exchange

    def _stop(self) -> None:
        """Keep nothing of what has not ended yet, and give no more of it."""
        self._kept, self._answer, self._ended = None, _REPLACED, False
        self._ahead.clear()
        self._let_go()
        self._land()

    # What becomes of it.

    def _stands_in(self, now: float) -> bool:
        """Whether there is an old answer that may be given where its backend fails."""
        old = self._old
        return (
            old is not None
            and old.left(now) + old.terms.if_failed > 0
            and self._cache.all.holds(old)  # It may have been purged meanwhile.
        )

    def _marked(self, head: ResponseHead) -> ResponseHead:
        """Return an answer's head as its client sees it (RFC 9211)."""
        said = self._exchange.worker.via + (b"; fwd=stale" if self._old else b"; fwd=miss")
        if self._kept is not None:
            said += b"; stored"
        elif head.status not in PARTIAL:
            said += b'; detail="%b"' % self._place.reason.encode()
        fields = head.fields.copy()
        fields.kept = without_tags(fields.kept) + b"\r\nCache-Status: " + said
        return ResponseHead(head.octets, head.minor, head.status, head.text, fields)

    def _judge(self, head: ResponseHead, now: float, *, open_ended: bool) -> None:
        """Find out whether it is kept, and let those go who wait for what is not for them."""
        place, exchange, lines = self._place, self._exchange, head.fields.kept
        terms = "nothing says where its body ends" if open_ended else self._terms(head, now)
        if self._old is not None and head.status < 500:
            self._cache.all.store.drop(self._old)
        if isinstance(terms, str):
            self._refuse(terms, now, FAILED_S if head.status >= 500 else ALONE_S)
            return
        if not head.fields.dated:
            lines += b"\r\nDate: " + exchange.worker.date
        what = head.status, head.text, kept_lines(lines)
        kept = self._kept = Kept(place, what, b"", terms, self._asked, self._number)
        kept.names = place.names = differs_by(lines, foreign=place.key[-1])
        kept.values = variant(kept.names, exchange.outgoing.fields.kept)
        kept.teller = self._teller
        kept.tags = tags_of(lines)
        place.reason, place.unshared_until, place.for_all = "", 0.0, terms.for_all
        if terms.for_all:
            place.told_until = 0.0
        if self._flight is not None:
            self._flight.turn_away(kept)

    def _terms(self, head: ResponseHead, now: float) -> Terms | str:
        """Return on which terms it is kept, or why it is not."""
        cache, lines = self._cache, head.fields.kept
        if brings_messages(head):
            return "it tells what happens, as it happens"
        if head.fields.length > cache.body_max:
            return cache.too_long
        for name in cache.sessions:
            if field_values(lines, name):
                return f"{name.decode()} names a session"
        wall = self._exchange.worker.wall_offset + now
        return judge(head.status, lines, cache.limits, told=self._teller is None, now=wall)

    def _refuse(self, reason: str, now: float, alone: float = ALONE_S) -> None:
        """Keep nothing, and have nobody wait for the next one."""
        self._kept = None
        if not self._ahead:
            self._let_go()
        self._place.reason = reason
        if self._teller is None:  # What others may have together is another question.
            self._place.told_until = now + alone
        else:
            self._place.unshared_until = now + alone
        self._land()

    def _fail(self, now: float) -> None:
        place = self._place
        place.failed_until = place.unshared_until = place.told_until = now + FAILED_S
        self._land()

    def _take(self, payload: bytes) -> None:
        """Record more of the body."""
        size = len(payload)
        if self._held + size > self._cache.body_max:
            self._refuse(self._cache.too_long, monotonic())
        elif not self._cache.all.store.hold(size):
            self._refuse(NO_ROOM, monotonic())
        else:
            self._held += size
            self._pieces.append(payload)
            return
        if self._clogged:
            self._exchange.pause_backend()  # From here on it waits for this client.
        else:
            self._exchange.leave(self)

    def _let_go(self) -> None:
        self._cache.all.store.bytes -= self._held
        self._held = 0
        self._pieces.clear()

    def _renew(self, old: Kept, head: ResponseHead, now: float) -> Kept:
        """Return an answer that still holds, with what its backend says of it now."""
        cache = self._cache
        lines = renewed(old.lines, head.fields.kept)
        wall = self._exchange.worker.wall_offset + now
        terms = judge(old.status, lines, cache.limits, told=self._teller is None, now=wall)
        cache.all.store.drop(old)
        what = old.status, old.text, kept_lines(lines)
        new = Kept(self._place, what, old.body, old.terms, self._asked, self._number)
        new.names, new.values, new.teller = old.names, old.values, old.teller
        new.tags = old.tags | tags_of(lines)  # Many a 304 says none.
        new.fill(old.body)
        if isinstance(terms, str):
            self._refuse(terms, now)
        else:
            new.terms = terms
            cache.all.store.keep(new)
            self._land()
        return new

    def _give(self, kept: Kept, how: str, now: float) -> None:
        """Give the client what is kept, and nothing of what comes."""
        self._answer = _REPLACED
        self._cache.count(self._exchange, how)
        request = self._exchange.head
        answer, at, end = kept.part(request, self._exchange.worker.via, now)
        if at == end or request.method != b"GET":
            self.after.send_head(answer, None, b"", now)
            return
        first = min(at + PIECE, end)
        self._give_rest(kept, first, end)
        self.after.send_head(answer, LengthBody(end - first), kept.body[at:first], now)
        self._go_on()

    def _land(self) -> None:
        flight, self._flight = self._flight, None
        self._cache.land(self._place, flight)


class WriteWatcher(ResponseStage):
    """Voids what was kept of that which a request has changed (RFC 9111 4.4)."""

    __slots__ = ("_cache", "_exchange")
    __deletable__ = ("_exchange",)  # For mypyc.

    def __init__(self, cache: CacheView, exchange: RunningExchange) -> None:
        self._cache = cache
        self._exchange = exchange

    def send_head(
        self, head: ResponseHead, body: BodyReader | None, payload: Octets, now: float
    ) -> None:
        exchange = self._exchange
        if 200 <= head.status < 400:
            host = exchange.client_info.host or exchange.host
            for changed in changed_by(host, exchange.target, head.fields.kept):
                self._cache.all.writes.note(host, changed, now)
        exchange.leave(self)
        self.after.send_head(head, body, payload, now)

    def close(self) -> None:
        del self._exchange
