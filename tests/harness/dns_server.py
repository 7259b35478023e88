"""A loopback DNS server with modifiable records, which logs the queries that it receives."""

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
    Responds from `records`, keyed by name and type: `{("app.test.", "A"): ["127.0.0.1"]}`.

    A name without records gets NXDOMAIN. A name with only other types gets an empty response.

    - `trouble`: an rcode for every query, or "silence".
    - `ttl`: the TTL of every record.
    - `old`: disables EDNS support.
    - `cut`: the maximum number of records over UDP (three without EDNS), as in Consul.
    - `sets_truncated`: marks truncated responses, as other servers do.
    - `generous`: includes the addresses of a service's hosts with its SRV records.
    - `aliases`: maps a name to its CNAME target and TTL.
    - `place`: the listen address; port 0 selects any port.
    - `silent`: the queries, by name and type, that get no response.
    """

    def __init__(self, ttl: int = 1, place: tuple[str, int] = ("127.0.0.1", 0)) -> None:
        self.ttl = ttl
        self.records: dict[tuple[str, str], list[str]] = {}
        self.trouble = ""
        self.silent: set[tuple[str, str]] = set()
        self.old = False
        self.cut = 0
        self.sets_truncated = False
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
        """Also serve TCP until closed, or accept connections without responding."""
        self._streams.listen()
        if not silent:
            threading.Thread(target=self._serve_streams, daemon=True).start()

    def __exit__(self, *_: object) -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.sendto(b"", self._sock.getsockname())  # The final datagram; see `_serve`.
        self._thread.join()
        self._sock.close()
        with suppress(OSError):  # The socket may never have listened.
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
                assert reply is not None, "TCP queries always get a reply"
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
            reply.answer.append(dns.rrset.from_text(name, self.ttl, "IN", kind, *records[: cut or None]))
            for record in records[: cut or None] if self.generous and kind == "SRV" else ():
                host = record.split()[-1]
                ips = self.records[host, "A"]
                reply.additional.append(dns.rrset.from_text(host, self.ttl, "IN", "A", *ips))
            if self.sets_truncated and 0 < cut < len(records):
                reply.flags |= dns.flags.TC
        elif not any(each == name for each, _ in self.records):
            reply.set_rcode(dns.rcode.NXDOMAIN)
        return reply


def _on_one_port(place: tuple[str, int]) -> tuple[socket.socket, socket.socket]:
    """Return UDP and TCP sockets on one port. A port free for one may be in use for the other."""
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
