"""
Adds and removes one TXT value through RFC 2136, Cloudflare's API or the operator's command.

A provider never replaces or deletes a whole record set. A domain and its wildcard are validated at
the same record name, possibly by two members at the same time. Only the order process imports this
module.
"""

import socket
import subprocess
from collections.abc import Callable
from typing import Any, Final, Literal, NamedTuple

import dns.exception
import dns.message
import dns.rcode
import dns.tsig
import dns.update
import requests
from dns.name import Name

from lb.certificates.order.order_messages import DnsSettings
from lb.certificates.order.tls_adapter import TlsAdapter
from lb.errors import error_reason
from lb.support.host_port import split_host_port
from lb.support.user_agent import USER_AGENT

DNS_PORT: Final = 53
UPDATE_TTL_S: Final = 10  # Short, because the next validation at the same record must wait this long.
CLOUDFLARE_TTL_S: Final = 60  # The lowest TTL that Cloudflare accepts.
REQUEST_TIMEOUT_S: Final = 15
COMMAND_TIMEOUT_S: Final = 60
QUOTED_CHARS_MAX: Final = 300  # Of a provider's own error message.
CLOUDFLARE_API: Final = "https://api.cloudflare.com/client/v4"
CLOUDFLARE_DUPLICATE_CODES: Final = (81057, 81058)

_UPDATE_HINTS: Final = {
    "NOTAUTH": "check that the server is the zone's primary, and check key_name, key_algorithm and the token",
    "REFUSED": "check the key, that the zone's update policy lets it change this TXT record, and that the"
    " server is not a secondary",
}
_TSIG_ERRORS: Final[dict[type[Exception], str]] = {
    dns.tsig.PeerBadKey: "BADKEY: the server does not know this key name and algorithm",
    dns.tsig.PeerBadSignature: "BADSIG: the server has a different secret for this key",
    dns.tsig.PeerBadTime: "BADTIME: the clocks of the server and this machine differ",
}

Action = Literal["present", "cleanup"]


class DnsChallengeError(Exception):
    """The challenge record could not be published. The CA has not counted a failed validation."""


class TxtRecord(NamedTuple):
    """One TXT value, with its absolute record name and the zone that contains it."""

    zone: Name
    name: Name
    value: str


def _send_dynamic_update(settings: DnsSettings, action: Action, record: TxtRecord) -> None:
    """Send an update (RFC 2136) over TCP, signed with TSIG (RFC 8945)."""
    server = settings["server"]
    host, port = split_host_port(server)
    subject = f"the update of {record.name} in zone {record.zone} with key {settings['key_name']}"
    try:
        key = dns.tsig.Key(settings["key_name"], settings["token"], settings["key_algorithm"])
        update = dns.update.UpdateMessage(record.zone, keyring=key)
        if action == "present":
            update.add(record.name, UPDATE_TTL_S, "TXT", record.value)
        else:
            update.delete(record.name, "TXT", record.value)
        # dnspython hides the response code of an unsigned response, so read the response here.
        with (
            socket.create_connection((host, int(port or DNS_PORT)), REQUEST_TIMEOUT_S) as sock,
            sock.makefile("rb") as stream,
        ):
            sock.sendall(update.to_wire(prepend_length=True))
            wire = stream.read(int.from_bytes(stream.read(2)))
    except (OSError, dns.exception.DNSException) as error:
        raise DnsChallengeError(
            f"cannot send {subject} to the DNS server {server}: {error_reason(error)}"
        ) from None
    if len(wire) < 4:
        raise DnsChallengeError(f"the DNS server {server} closed the connection after {subject}")
    code = dns.rcode.to_text(dns.rcode.from_flags(int.from_bytes(wire[2:4]), 0))
    try:
        dns.message.from_wire(wire, keyring=key, request_mac=update.mac)
    except dns.exception.DNSException as error:
        if code == "NOERROR" or type(error) in _TSIG_ERRORS:
            code += f" ({_TSIG_ERRORS.get(type(error), f'invalid response: {error}')})"
    if code != "NOERROR":
        hint = f"; {_UPDATE_HINTS[code]}" if code in _UPDATE_HINTS else ""
        raise DnsChallengeError(f"the DNS server {server} rejected {subject}: {code}{hint}")


def _update_cloudflare(settings: DnsSettings, action: Action, record: TxtRecord) -> None:
    token = settings["token"]
    zone, name = (each.to_text(omit_final_dot=True).lower() for each in (record.zone, record.name))
    zones = _call_cloudflare(token, "GET", "/zones", params={"name": zone})
    if not zones:
        raise DnsChallengeError(
            f"Cloudflare lists no zone {zone} for this token; give the token the permissions"
            " Zone:Read and DNS:Edit for that zone"
        )
    # A domain that has changed accounts also has a zone with the status "moved", which nobody queries.
    served = next((each for each in zones if each.get("status") == "active"), zones[0])
    path = f"/zones/{served['id']}/dns_records"
    if action == "present":
        body = {"type": "TXT", "name": name, "content": f'"{record.value}"', "ttl": CLOUDFLARE_TTL_S}
        _call_cloudflare(token, "POST", path, json=body)
        return
    # Look the record up, because the response that contained its ID may have been lost.
    for each in _call_cloudflare(token, "GET", path, params={"type": "TXT", "name": name}):
        if each["content"].strip('"') == record.value:
            _call_cloudflare(token, "DELETE", f"{path}/{each['id']}")


def _call_cloudflare(token: str, method: str, path: str, **arguments: Any) -> Any:
    """Send an API request and return its `result`. A record that already exists is not an error."""
    try:
        with requests.Session() as session:
            session.mount("https://", TlsAdapter())
            response = session.request(
                method,
                CLOUDFLARE_API + path,
                headers={"Authorization": f"Bearer {token}", "User-Agent": USER_AGENT},
                timeout=REQUEST_TIMEOUT_S,
                allow_redirects=False,
                **arguments,
            )
    except (requests.RequestException, ValueError) as error:
        raise DnsChallengeError(f"cannot reach {CLOUDFLARE_API}: {error_reason(root_cause(error))}") from None
    try:
        body = response.json()
        problems = {each["code"]: each["message"] for each in body.get("errors") or ()}
        if body["success"] or not problems.keys().isdisjoint(CLOUDFLARE_DUPLICATE_CODES):
            return body.get("result")
        detail = "; ".join(f"{message} (code {code})" for code, message in problems.items())
    except ValueError, LookupError, TypeError, AttributeError:
        detail = "the body is not an API response"
    detail = detail.replace(token, "***")[:QUOTED_CHARS_MAX]
    raise DnsChallengeError(f"{CLOUDFLARE_API} returned {response.status_code} for {method} {path}: {detail}")


def _run_command(settings: DnsSettings, action: Action, record: TxtRecord) -> None:
    """Run the operator's program with the arguments of lego's `exec` provider."""
    label = f"`{settings['command']} {action} {record.name}`"
    try:
        result = subprocess.run(
            [settings["command"], action, record.name.to_text(), record.value],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise DnsChallengeError(f"{label} did not finish within {COMMAND_TIMEOUT_S} s") from None
    except OSError as error:
        raise DnsChallengeError(f"cannot run {label}: {error_reason(error)}") from None
    if result.returncode:
        last_line = result.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        detail = f": {last_line[:QUOTED_CHARS_MAX]}" if last_line else ""
        raise DnsChallengeError(f"{label} exited with status {result.returncode}{detail}")


def root_cause(error: BaseException) -> BaseException:
    """Return the root cause of a `requests` error, whose own message is a list of class names."""
    while error.__context__ is not None:
        error = error.__context__
    return error


# Each function raises DnsChallengeError if it fails.
PROVIDERS: Final[dict[str, Callable[[DnsSettings, Action, TxtRecord], None]]] = {
    "rfc2136": _send_dynamic_update,
    "cloudflare": _update_cloudflare,
    "command": _run_command,
}
