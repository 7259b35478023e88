"""A DNS server on the loopback: what it says is changed at will, and what it was asked is kept."""

from __future__ import annotations

import socket
import threading
from collections import Counter
from contextlib import suppress
from typing import Self

import dns.flags
import dns.message
import dns.rcode
import dns.rrset

SERVFAIL, NXDOMAIN = "SERVFAIL", "NXDOMAIN"


class DnsServer:
    """
    Answers from `records`, by name and type: `{("app.test.", "A"): ["127.0.0.1"]}`.

    A name without any record is NXDOMAIN, one of another type an empty answer. `trouble`: an
    rcode for every question, or "silence". `ttl` is every record's. `old`: it does not know EDNS.
    `cut`: how many records it names over UDP at most, and three without EDNS, as Consul does;
    `says_so`: it marks what it cut, as others do. `generous`: addresses of a service's hosts come
    with its records. `aliases`: by name, whom that stands for, and for how long. `place`: where it
    listens; port 0 is any. `silent`: the queries, by name and type, that get no response.
    """

    def __init__(self, ttl: int = 1, place: tuple[str, int] = ("127.0.0.1", 0)) -> None:
        self.ttl = ttl
        self.records: dict[tuple[str, str], list[str]] = {}
        self.trouble = ""
        self.silent: set[tuple[str, str]] = set()
        self.old = False
        self.cut = 0
        self.says_so = False
        self.generous = False
        self.aliases: dict[str, tuple[str, int]] = {}
        self.asked: Counter[tuple[str, str]] = Counter()
        self._sock, self._streams = _on_one_port(place)
        self.address = f"{place[0]}:{self._sock.getsockname()[1]}"
        self._thread = threading.Thread(target=self._serve)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def serve_tcp(self, *, silent: bool = False) -> None:
        """Answer over TCP too, until the end; or take connections and say nothing."""
        self._streams.listen()
        if not silent:
            threading.Thread(target=self._serve_streams, daemon=True).start()

    def __exit__(self, *_: object) -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.sendto(b"", self._sock.getsockname())  # The last one, see `_serve`.
        self._thread.join()
        self._sock.close()
        with suppress(OSError):  # It never listened.
            self._streams.shutdown(socket.SHUT_RDWR)
        self._streams.close()

    def _serve(self) -> None:
        while True:
            data, sender = self._sock.recvfrom(4096)
            if not data:
                return
            query = dns.message.from_wire(data)
            reply = self._reply(query, self.cut if query.edns >= 0 else self.cut and 3)
            if reply is not None:
                self._sock.sendto(reply.to_wire(), sender)

    def _serve_streams(self) -> None:
        while True:
            try:
                sock, _ = self._streams.accept()
            except OSError:
                return
            with sock, sock.makefile("rwb") as stream:
                size = int.from_bytes(stream.read(2), "big")
                reply = self._reply(dns.message.from_wire(stream.read(size)), 0)
                assert reply is not None, "none is silent over TCP"
                data = reply.to_wire(max_size=65535)
                stream.write(len(data).to_bytes(2, "big") + data)

    def _reply(self, query: dns.message.Message, cut: int) -> dns.message.Message | None:
        question = query.question[0]
        name, kind = question.name.to_text().lower(), question.rdtype.name
        self.asked[name, kind] += 1
        if self.trouble == "silence" or (name, kind) in self.silent:
            return None
        reply = dns.message.make_response(query)
        reply.flags |= dns.flags.RA
        if name in self.aliases:
            alias, (name, ttl) = name, self.aliases[name]
            reply.answer.append(dns.rrset.from_text(alias, ttl, "IN", "CNAME", name))
        if self.trouble:
            reply.set_rcode(dns.rcode.from_text(self.trouble))
        elif self.old and query.edns >= 0:
            reply.set_rcode(dns.rcode.FORMERR)
        elif records := self.records.get((name, kind)):
            reply.answer.append(
                dns.rrset.from_text(name, self.ttl, "IN", kind, *records[: cut or None])
            )
            for record in records[: cut or None] if self.generous and kind == "SRV" else ():
                host = record.split()[-1]
                ips = self.records[host, "A"]
                reply.additional.append(dns.rrset.from_text(host, self.ttl, "IN", "A", *ips))
            if self.says_so and 0 < cut < len(records):
                reply.flags |= dns.flags.TC
        elif not any(each == name for each, _ in self.records):
            reply.set_rcode(dns.rcode.NXDOMAIN)
        return reply


def _on_one_port(place: tuple[str, int]) -> tuple[socket.socket, socket.socket]:
    """Return a socket for UDP and one for TCP; what is free for one may be taken for the other."""
    while True:
        datagrams = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        datagrams.bind(place)
        streams = socket.socket()
        try:
            streams.bind(datagrams.getsockname())
        except OSError:
            datagrams.close()
            streams.close()
        else:
            return datagrams, streams
