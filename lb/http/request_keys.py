"""Reads the part of a request that a `split_by` or `hash_by` setting names."""

from lb.http.client_info import ClientInfo
from lb.http.message import RequestFields, cookie_value, header_values
from lb.http.routes.value_patterns import HeaderCookieQueryLookup
from lb.net.ip import UNIX


def hash_key(source: str, info: ClientInfo, target: bytes, fields: RequestFields) -> bytes:
    """Return the request's value for `source`, which is a `split_by` or `hash_by` setting."""
    kind, _, name = source.partition(":")
    if kind == "header":
        return b",".join(header_values(fields.block, name.encode()))
    if kind == "cookie":
        return (cookie_value(fields.block, name.encode()) or b"").strip(b'"')
    if kind == "query":
        # Clients differ in what they percent-encode.
        values = HeaderCookieQueryLookup(b"", target).get(source)
        return values[0].encode(errors="backslashreplace") if values else b""
    if kind == "path":
        return target.split(b"?", 1)[0]
    return _client_address_key(info)


def split_key(split_by: str, info: ClientInfo, target: bytes, fields: RequestFields) -> bytes:
    """Return the key by which a traffic split picks an upstream, or b"" if it picks at random."""
    if split_by == "request":
        return b""
    # If the request lacks the cookie or header, split by client address instead.
    return hash_key(split_by, info, target, fields) or _client_address_key(info)


def _client_address_key(info: ClientInfo) -> bytes:
    return b"" if info.address == UNIX else info.address.encode()
