"""
Collects the FastCGI variables of a request.

Most variables describe the headers and the client. A connection's requests often have the same headers, and
then share their `RequestFields`. Those keep the encoded variables, which are thus never shared with another
connection.
"""

from typing import Final

from lb.fastcgi.variables import append_variable, header_variables, script_variables, set_variable, with_env
from lb.http.client_info import UNKNOWN_ADDRESS
from lb.http.files.script_call import ScriptCall
from lb.http.message import RequestHead
from lb.http1.forwarding import build_request_headers
from lb.net.ip import UNIX
from lb.proxy.interfaces.backend import BackendExchange
from lb.proxy.interfaces.request_body import RequestBody

MEMO_BYTES_MAX: Final = 4096  # The most bytes of variables that a connection keeps for its next request.
_REQUEST_ID: Final = b"HTTP_X_REQUEST_ID"


class _Memo:
    """Encoded variables, joined into one string. `key` has everything that they depend on."""

    __slots__ = ("encoded", "key")

    def __init__(self, key: object, encoded: bytes) -> None:
        self.key = key
        self.encoded = encoded


def request_variables(
    exchange: BackendExchange,
    script: ScriptCall,
    head: RequestHead,
    host: bytes,
    via: bytes,
    body: RequestBody | None,
) -> list[bytes]:
    """Return the argument for `encode_request_start`. See `BackendStream.send_request` for the arguments."""
    encoded = script_variables(script, head.method, head.target)
    append_variable(encoded, script, _REQUEST_ID, exchange.request_id)
    if body is not None or head.fields.length == 0:
        append_variable(encoded, script, b"CONTENT_LENGTH", b"%d" % (0 if body is None else body.size))
    user = exchange.verified_user
    if user and "\0" not in user:  # PHP would cut the name there, and so get that of another user.
        append_variable(encoded, script, b"REMOTE_USER", user.encode("utf-8", "surrogatepass"))
    return _shared_variables(exchange, script, head, host, via) + encoded


def _shared_variables(
    exchange: BackendExchange, script: ScriptCall, head: RequestHead, host: bytes, via: bytes
) -> list[bytes]:
    """Return the encoded variables of the headers, the client and the route."""
    client, ends = exchange.client_info, exchange.client_addresses
    lines, address = build_request_headers(head, host, client, via), client.forwarded_address
    key: object = (lines, head.minor, client.proto, address, ends, script.env)
    memo = head.fields.fastcgi_memo
    if isinstance(memo, _Memo) and memo.key == key:
        return [memo.encoded]
    variables = header_variables(lines, head.minor, client.proto)
    variables.pop(_REQUEST_ID, None)  # Each request gets its own.
    set_variable(variables, b"REMOTE_ADDR", (UNKNOWN_ADDRESS if address == UNIX else address).encode())
    if ends is not None:
        set_variable(variables, b"SERVER_ADDR", ends.target[0].encode())
        if ends.source[0] == address:  # A trusted proxy reports no port.
            set_variable(variables, b"REMOTE_PORT", b"%d" % ends.source[1])
    encoded = with_env(variables, script)
    joined = b"".join(encoded)
    if len(joined) > MEMO_BYTES_MAX:
        return encoded  # They may need several records.
    head.fields.fastcgi_memo = _Memo(key, joined)
    return [joined]
