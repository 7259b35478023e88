"""The Alt-Svc header, which tells clients that a listener also serves HTTP/3 (RFC 7838)."""

from typing import Final

from lb.http.message import ResponseHead
from lb.http.reply import Reply, make_reply
from lb.model import Listener
from lb.support.host_port import split_host_port

MAX_AGE_S: Final = 3600


def _value(listener: Listener, address: str) -> str:
    if address.startswith("unix:") and not listener.http3_port:
        return ""
    return f'h3=":{listener.http3_port or split_host_port(address)[1]}"; ma={MAX_AGE_S}'


def head_with_alt_svc(head: ResponseHead, listener: Listener, address: str) -> ResponseHead:
    """Return a response that advertises HTTP/3 for a listen address, unless a plugin has set the header."""
    value, lines = _value(listener, address), head.fields.forwarded
    if not value or b"\r\nalt-svc:" in lines.lower():
        return head
    fields = head.fields.with_forwarded(b"%b\r\nAlt-Svc: %b" % (lines, value.encode()), same_flags=True)
    return ResponseHead(head.raw, head.minor, head.status, head.text, fields)


def reply_with_alt_svc(reply: Reply, listener: Listener, address: str) -> Reply:
    """Do the same as `head_with_alt_svc` for a response that Accord generates."""
    value = _value(listener, address)
    if not value or any(name.lower() == "alt-svc" for name, _ in reply.headers):
        return reply
    header = ("Alt-Svc", value)
    return make_reply(reply.status, reply.outcome, reply.detail, (*reply.headers, header), reply.body)
