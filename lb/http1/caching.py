"""
What a cache that many share may keep of an answer, for how long, and whom it may give it to.

RFC 9111, and stricter where a mistake would show somebody another's page: nothing is kept but what
its backend says may be, and what was asked by somebody whom the backend knows only if it is marked
as everybody's (`public`, `s-maxage`). No lifetime is guessed from Last-Modified.

An answer's `lines` are those of its fields that go on, each led by CRLF. Where we keep nothing the
reason is said in words, for whoever wonders.
"""

from __future__ import annotations

import re
from string import punctuation
from typing import Final, NamedTuple
from urllib.parse import quote, urljoin

from lb.http1.conditional import read_date
from lb.http1.head import NAME_KEPT_BYTES_MAX, NAMES_KEPT_MAX, field_values
from lb.http1.identity import folded, tells_place, tells_user

SECONDS_MAX: Final = 2**31  # RFC 9111 1.2.2: what is more is this
TAGS_MAX: Final = 2_000  # of an answer: a shop's category has one for each of its products
VARY_MAX: Final = 16  # fields that an answer may vary by

# The roles of a request header, as bits. Names are compared after `folded`, because many backends
# read `X.Name` and `X_Name` as `X-Name`.
_BYPASSES: Final = 1
_IDENTIFIES: Final = 2
_SELECTS: Final = 4
_KEYED: Final = 8
_ACCEPT: Final = 16
_ORIGIN: Final = 32
_ROLES: Final = {
    # Some applications use these instead of the request's path or method.
    **dict.fromkeys(
        b"x-original-uri x-original-url x-rewrite-url x-method x-method-override x-http-method"
        b" x-http-method-override".split(),
        _BYPASSES,
    ),
    # Only the backend may evaluate these (RFC 9111 4.3.2).
    **dict.fromkeys((b"if-match", b"if-unmodified-since"), _BYPASSES),
    **dict.fromkeys((b"if-none-match", b"if-modified-since", b"range"), _SELECTS),
    # With these, scripts request a page fragment or its data: htmx, Turbo, jQuery, Next.js.
    **dict.fromkeys(
        b"hx-request hx-boosted hx-target hx-trigger turbo-frame x-requested-with rsc"
        b" next-router-prefetch x-nextjs-data x-middleware-prefetch".split(),
        _KEYED,
    ),
    b"accept": _ACCEPT,
    b"origin": _ORIGIN,
}
_KEYED_PREFIXES: Final = (b"x-inertia", b"x-pjax", b"x-up")  # Inertia, PJAX, Unpoly
# Parts of names that identify a user: APIs have many names for keys and tokens.
_CREDENTIALS: Final = (
    b"cookie", b"auth", b"token", b"apikey", b"api-key", b"session", b"secret", b"credential",
    b"signature", b"password", b"jwt",
)  # fmt: skip
_roles_by_name: Final[dict[bytes, int]] = {}  # at most NAMES_KEPT_MAX, as they were spelled
# A translation table that applies `folded` to a whole header block and keeps its delimiters.
_FOLD: Final = bytes(
    byte if byte in b"\r\n:" else folded(bytes([byte]).lower())[0] for byte in range(256)
)

_CONDITIONAL: Final = re.compile(rb"\r\nif-(?:none-match|modified-since):[^\r]*", re.IGNORECASE)

_DIRECTIVE: Final = re.compile(
    rb"([!#$%&'*+.^_`|~0-9A-Za-z-]+)(?:=(\"(?:[^\"\\]|\\.)*\"?|[^\s,]*))?"
)
# A dictionary of structured fields without inner lists (RFC 8941 3.2).
_ITEM: Final = (
    rb'(?:-?\d{1,15}(?:\.\d{1,3})?|"(?:[ !#-\[\]-~]|\\["\\])*"|\?[01]'
    rb"|[A-Za-z*][!#$%&'*+.^_`|~:/0-9A-Za-z-]*)"
)
_NAMED: Final = rb"([a-z*][a-z0-9_.*-]*)(?:=(" + _ITEM + rb"))?"
_MEMBER: Final = re.compile(_NAMED + rb"(?:; *[a-z*][a-z0-9_.*-]*(?:=" + _ITEM + rb")?)*")
_DICTIONARY: Final = re.compile(_MEMBER.pattern + rb"(?:[ \t]*,[ \t]*" + _MEMBER.pattern + rb")*")

# What we write anew for each client, or request.
_EACH_ITS_OWN: Final = frozenset(
    {b"forwarded", b"x-client-cert-subject", b"x-forwarded-for", b"x-real-ip", b"x-request-id"}
)
_KEPT_AS_THEY_ARE: Final = frozenset(  # of an answer whose 304 says otherwise (RFC 9111 3.2)
    {b"content-encoding", b"content-length", b"content-range", b"content-type"}
)
# Cloudflare's, Fastly's, Varnish's, and what API Platform, Symfony, Drupal and Magento call them.
_TAGS_LINE: Final = re.compile(
    rb"\r\n(?:cache-tag|surrogate-key|xkey|(?:x-|purge-)?cache-tags|x-magento-tags):([^\r]*)", re.I
)
_AGE_LINE: Final = re.compile(rb"\r\nage:[^\r]*", re.I)

KEPT_STATUSES: Final = frozenset({200, 203, 204, 300, 301, 302, 303, 307, 308, 404, 410})
GUESSED_STATUSES: Final = frozenset({200, 301})  # which `lifetime` is for


class Terms(NamedTuple):
    """
    On which an answer is kept, in seconds.

    `lifetime` counts from when the answer was made, which is `age` before it was asked for. Past
    its end it may stand in for `while_asked`, while a new one is fetched, and for `if_failed`, if
    that fails.
    """

    lifetime: float
    age: float = 0.0
    for_all: bool = False  # whoever asks, and whoever has asked
    while_asked: float = 0.0
    if_failed: float = 0.0


class Limits(NamedTuple):
    """What a route adds: see `lb.model.RouteCache`."""

    lifetime: float = 0.0
    stale: float = 0.0


class Question(NamedTuple):
    """What a request's fields say that matters here."""

    told: bool = False  # The backend may know by them who asks.
    selects: bool = False  # Less than all may do: the client has an answer, or wants a part.
    # By what it says that it wants a piece of a page, or a proxy that it was asked for elsewhere.
    script: bytes = b""
    foreign: bool = False  # A page of another site asks, and may need leave to read the answer.


def question_in(received: bytes, forwarded: bytes) -> Question | None:
    """
    Read the headers of a GET or HEAD. Return None if the request must bypass the cache.

    Args:
        received: The header lines that the client sent. They only decide `told`: a request with
            credentials stays personal even if a plugin removes them.
        forwarded: The header lines that the backend would get, after all changes.
    """
    roles = 0
    keyed: list[bytes] = []
    accept: list[bytes] = []
    for line in forwarded.split(b"\r\n"):
        name, _, value = line.partition(b":")
        role = _role_of(name)
        roles |= role
        if role & (_KEYED | _ACCEPT):
            (keyed if role & _KEYED else accept).append(name.lower() + b":" + value.strip(b" \t"))
    if roles & _BYPASSES:
        return None
    types = b"".join(accept).lower()
    if b"json" in types or b"turbo-stream" in types:
        keyed += accept
    told = any(_role_of(each.partition(b":")[0]) & _IDENTIFIES for each in received.split(b"\r\n"))
    return Question(told, bool(roles & _SELECTS), b"\r".join(keyed), bool(roles & _ORIGIN))


def _role_of(name: bytes) -> int:
    """Return the roles of a request header, given its name in any spelling."""
    role = _roles_by_name.get(name, -1)
    if role < 0:
        plain = name.translate(_FOLD)
        role = _ROLES.get(plain, 0)
        if plain.startswith(_KEYED_PREFIXES) or tells_place(plain):
            role |= _KEYED
        if tells_user(plain) or any(part in plain for part in _CREDENTIALS):
            role |= _IDENTIFIES
        if len(_roles_by_name) >= NAMES_KEPT_MAX:
            _roles_by_name.clear()
        if len(name) <= NAME_KEPT_BYTES_MAX:
            _roles_by_name[name] = role
    return role


def judge(status: int, lines: bytes, limits: Limits, *, told: bool, now: float) -> Terms | str:
    """
    Return the terms on which an answer may be kept, or why it may not.

    `told`: the backend knows who asked. `now`: seconds since 1970, for an Expires without a Date.
    """
    said, targeted = _directives(lines)
    barred = _bar(status, lines, said)
    if barred:
        return f"CDN-{barred}" if targeted and barred.startswith("Cache-Control") else barred
    terms = _terms(said, b"" if targeted else lines, limits, now)
    if terms is None and not said and limits.lifetime and status in GUESSED_STATUSES and not told:
        terms = Terms(limits.lifetime, 0.0, False, limits.stale, limits.stale)
    if terms is None:
        return "the response has no freshness lifetime, such as max-age or Expires"
    age = _age(lines)
    if terms.lifetime <= age:
        return "the response has a freshness lifetime of zero"
    if told and not terms.for_all:
        return "the request has credentials, and the response has neither public nor s-maxage"
    return terms._replace(age=age)


def _bar(status: int, lines: bytes, said: dict[str, bytes]) -> str:
    """Return what forbids to keep an answer whatever else is said, "" for nothing."""
    if status not in KEPT_STATUSES:
        return f"status {status}"
    if field_values(lines, b"set-cookie") or field_values(lines, b"set-cookie2"):
        return "Set-Cookie"
    varies = vary_of(lines)
    if varies is None:
        return "Vary: *"
    if not _EACH_ITS_OWN.isdisjoint(map(folded, varies)):
        return "Vary lists a header that differs for each client"
    if len(tags_of(lines)) > TAGS_MAX:
        return f"more than {TAGS_MAX} tags"  # It could not be purged by the others.
    words = (word for word in ("no-store", "private", "no-cache") if word in said)
    return next((f"Cache-Control: {word}" for word in words), "")


def _terms(said: dict[str, bytes], lines: bytes, limits: Limits, now: float) -> Terms | None:
    """Return what a backend's words come to, None where it says nothing of a time."""
    shared = "s-maxage" in said
    if shared or "max-age" in said:
        lifetime = _seconds(said["s-maxage" if shared else "max-age"])
    elif expires := field_values(lines, b"expires"):
        lifetime = _until(expires, field_values(lines, b"date"), now)
    elif field_values(lines, b"pragma"):
        lifetime = 0.0
    else:
        return None
    for_all = shared or "public" in said
    if "must-revalidate" in said or "proxy-revalidate" in said:
        return Terms(lifetime, 0.0, for_all)
    ours = 0.0 if shared else limits.stale  # RFC 9111 5.2.2.10; unless the backend says itself:
    while_asked = max(_seconds(said.get("stale-while-revalidate", b"")), ours)
    return Terms(
        lifetime, 0.0, for_all, while_asked, max(_seconds(said.get("stale-if-error", b"")), ours)
    )


def _directives(lines: bytes) -> tuple[dict[str, bytes], bool]:
    """Return what a backend says to caches, and whether only to those like us (RFC 9213)."""
    targeted = b", ".join(field_values(lines, b"cdn-cache-control"))
    if targeted and _DICTIONARY.fullmatch(targeted) is not None:
        members = _MEMBER.findall(targeted)
        return {
            name.decode(): b"" if value[:1] == b'"' else value
            for name, value in members
            if value != b"?0"
        }, True
    said: dict[str, bytes] = {}
    for value in field_values(lines, b"cache-control"):
        for name, argument in _DIRECTIVE.findall(value):
            said.setdefault(name.decode().lower(), argument)  # RFC 9111 4.2.1: the first counts.
    return said, False


def _seconds(value: bytes) -> float:
    """Return a directive's seconds; what is no number is over (RFC 9111 4.2.1)."""
    digits = value.strip(b'"')
    if not digits.isdigit():
        return 0.0
    return float(min(int(digits[-99:]), SECONDS_MAX))


def _age(lines: bytes) -> float:
    """Return the Age that an answer came with: the first that stands there, 0 if that is none."""
    values = field_values(lines, b"age")
    return _seconds(values[0].partition(b",")[0].strip(b" \t")) if values else 0.0


def _until(expires: list[bytes], dates: list[bytes], now: float) -> float:
    """Return the seconds from Date to Expires; one that is no date has passed."""
    end = read_date(expires[0]) if len(expires) == 1 else None
    begin = read_date(dates[0]) if dates else None
    return 0.0 if end is None else max(0.0, end - (now if begin is None else begin))


# Which requests an answer is for.


def vary_of(lines: bytes) -> tuple[bytes, ...] | None:
    """Return the fields by which answers differ, in lower case; None where we can't go by them."""
    names: set[bytes] = set()
    for value in field_values(lines, b"vary"):
        names.update(name.strip(b" \t").lower() for name in value.split(b","))
    names.discard(b"")
    return None if b"*" in names or len(names) > VARY_MAX else tuple(sorted(names))


def differs_by(lines: bytes, *, foreign: bool) -> tuple[bytes, ...]:
    """
    Return the fields by which an answer differs from others that its URL has.

    What is compressed is not for all, nor is leave for one other site for the next, though many
    servers forget to say so in Vary.
    """
    names = {*(vary_of(lines) or ())}
    if field_values(lines, b"content-encoding"):
        names.add(b"accept-encoding")
    if foreign and field_values(lines, b"access-control-allow-origin") != [b"*"]:
        names.add(b"origin")
    return tuple(sorted(names))


def variant(names: tuple[bytes, ...], lines: bytes) -> tuple[bytes, ...]:
    """
    Return what a forwarded request has in the headers `names`: one item for each (RFC 9111 4.1).

    Values are not normalised, because the backend gets them as they are and may distinguish any two
    spellings. An item also covers the headers that a backend may read under that name, such as
    `X.Name` for `X-Name`.
    """
    if not names:
        return ()
    searched = lines.translate(_FOLD)
    items: list[bytes] = []
    for name in names:
        start = b"\r\n" + name.translate(_FOLD) + b":"
        found: list[bytes] = []
        at = searched.find(start)
        while at >= 0:
            value = at + len(start)
            end = lines.find(b"\r", value)
            if end < 0:
                end = len(lines)
            found.append(lines[at + 2 : value].lower() + lines[value:end].strip(b" \t"))
            at = searched.find(start, end)
        items.append(b"\r".join(found))
    return tuple(items)


# What becomes of an answer's fields.


def kept_lines(lines: bytes) -> bytes:
    """Return an answer's fields as they are kept: its Age is given anew each time."""
    return _AGE_LINE.sub(b"", without_tags(lines))


def without_tags(lines: bytes) -> bytes:
    """Return an answer's fields as clients see them: tags are between a backend and us."""
    return _TAGS_LINE.sub(b"", lines)


def tags_of(lines: bytes) -> frozenset[str]:
    """Return the tags by which an answer may be purged."""
    tags: list[bytes] = []
    for value in field_values(lines, b"cache-groups"):  # RFC 9875: strings
        # The closing quote is optional, so that no match fails and no byte is scanned twice.
        tags += re.findall(rb'"((?:[^"\\]|\\.)*+)"?', value)
    for value in field_values(lines, b"cache-tag"):
        tags += value.split(b",")  # In this one a tag may hold blanks;
    for value in _TAGS_LINE.findall(lines):
        tags += value.replace(b",", b" ").split()  # some write blanks for commas, or both.
    return frozenset(tag.strip().decode("latin-1") for tag in tags if tag.strip())


def renewed(lines: bytes, newer: bytes) -> bytes:
    """Return an answer's fields once a 304 has confirmed it: the 304's stand for those before."""
    fresh = [
        line
        for line in newer.split(b"\r\n")[1:]
        if line.partition(b":")[0].lower() not in _KEPT_AS_THEY_ARE
    ]
    said = {line.partition(b":")[0].lower() for line in fresh}
    old = [line for line in lines.split(b"\r\n")[1:] if line.partition(b":")[0].lower() not in said]
    return b"".join(b"\r\n" + line for line in (*old, *fresh))


def conditions(lines: bytes) -> bytes:
    """Return the fields by which a backend is asked whether an answer still holds."""
    asked = b""
    for value in field_values(lines, b"etag")[:1]:
        asked += b"\r\nIf-None-Match: " + value
    for value in field_values(lines, b"last-modified")[:1]:
        asked += b"\r\nIf-Modified-Since: " + value
    return asked


def without_conditions(lines: bytes) -> bytes:
    """Return a request's fields without what its client has already."""
    return _CONDITIONAL.sub(b"", lines)


def changed_by(host: bytes, target: bytes, lines: bytes) -> list[bytes]:
    """Return which targets of a host were changed by a write to one, by its answer."""
    here = b"//" + host.lower()
    changed = {target}
    for name in (b"location", b"content-location"):
        for value in field_values(lines, name)[:1]:
            named = quote(value.partition(b"#")[0], safe=punctuation)  # As it will be asked for.
            try:
                where = urljoin(here + target, named.encode())
            except ValueError:  # It is no URL, and so none of ours.
                continue
            authority, slash, rest = where.partition(b"//")[2].partition(b"/")
            if authority.lower() == here[2:]:
                changed.add(slash + rest or b"/")
    return sorted(changed)
