"""
Allows or rejects clients by IP address.

The first match decides: `exempt`, `deny_file`, the inline lists, and then `allow_file`. In the inline lists,
the longest matching prefix decides, and `deny` wins a tie. An address that matches nothing is rejected if
`allow` or `allow_file` is set, and so is a client whose address is unknown. With `allow_file`, which may
list a whole country, `exempt` still admits what may be a trusted proxy's own health check.
An allowlist also judges the public clients that an undeclared proxy names; see `lb.http.relayed_clients`.
"""

from bisect import bisect_right
from dataclasses import dataclass
from functools import cached_property
from socket import AF_INET, AF_INET6, inet_pton
from typing import Final

from lb.builtin.ip_filter.hooks import AddressGate, Allowlist
from lb.http.relayed_clients import LOCAL_SENDERS, is_named_gateway
from lb.net.ip import client_network
from lb.net.packed_networks import ALLOW_FILE, DENY_FILE, V6
from lb.plugin import File, Network, Networks, Plugin, Reply, Request, SettingError, option, reply
from lb.plugin.builtin_api import ExplainsVerdict, FiltersAddresses
from lb.plugin.message_state import relayed_clients_of, report_stranger
from lb.traits import PluginTraits

NETWORKS_MAX: Final = 100_000
MAPPED: Final = 0xFFFF << 32  # The start of the IPv4-mapped range, ::ffff:0:0/96.
_SINGLE: Final = ("/32", "/128")  # The ends of the networks that may have only one address.
Span = tuple[int, int, bool]


class IpFilter(Plugin["IpFilter.Config"], ExplainsVerdict, FiltersAddresses):
    """Filters requests by client address."""

    name = "ip_filter"
    traits = PluginTraits(access="address", grants_by_path=False)

    @dataclass
    class Config:
        """The settings of this plugin."""

        allow: list[Network] = option(
            'Client addresses or CIDR ranges to allow. "unix" matches Unix socket clients.', []
        )
        deny: list[Network] = option("Client addresses or CIDR ranges to reject.", [])
        allow_file: list[File] = option(
            "Files with one address or CIDR range to allow on each line. Changes apply without a reload.", []
        )
        deny_file: list[File] = option(
            "Files with one address or CIDR range to reject on each line. Changes apply without a reload.", []
        )
        exempt: list[Network] = option("Client addresses or CIDR ranges that this filter never rejects.", [])
        status: int = option(
            "Status code that rejected clients receive.", 403, schema={"minimum": 400, "maximum": 599}
        )

        def __post_init__(self) -> None:
            if not (self.allow or self.deny or self.allow_file or self.deny_file):
                raise ValueError(
                    "no addresses are configured; set `allow`, `deny`, `allow_file` or `deny_file`"
                )
            for setting in (ALLOW_FILE, DENY_FILE):
                if "" in getattr(self, setting):
                    raise SettingError(setting, f"{setting} must not have an empty file name")
            if len(self.allow) + len(self.deny) + len(self.exempt) > NETWORKS_MAX:
                raise SettingError(
                    ("allow", "deny", "exempt"),
                    f"`allow`, `deny` and `exempt` must list at most {NETWORKS_MAX:,} networks; "
                    "put longer lists in files",
                )
            if not 400 <= self.status <= 599:
                raise SettingError("status", "status must be between 400 and 599")

        # These may be large, so all entries with the same settings share them.

        @cached_property
        def ranges(self) -> tuple[list[int], list[bool | None]]:
            """The address space, partitioned by `allow` and `deny`."""
            rules = [(each, True) for each in self.allow] + [(each, False) for each in self.deny]
            return flatten_spans([cidr_to_span(name, allowed) for name, allowed in rules if name != "unix"])

        @cached_property
        def exempt_ranges(self) -> tuple[list[int], list[bool | None]]:
            """The address space, partitioned by `exempt`."""
            return flatten_spans([cidr_to_span(name, True) for name in self.exempt if name != "unix"])

        @cached_property
        def single_addresses(self) -> Networks:
            """The addresses that are admitted individually."""
            return Networks(each for each in (*self.allow, *self.exempt) if each.endswith(_SINGLE))

    def start(self) -> None:
        """Open the files, and install the hook."""
        config = self.config
        self._default = not (config.allow or config.allow_file)
        # The proxy makes the responses behind an allowlist private.
        denies_all = any(each.endswith("/0") for each in config.deny)
        self.is_allowlist = not self._default or (denies_all and bool(config.exempt))
        self._exempt_proxies = Networks(config.exempt if config.allow_file and not denies_all else [])
        self._listed = config.single_addresses
        is_unix_allowed = "unix" not in config.deny and ("unix" in config.allow or self._default)
        self._unix = "unix" in config.exempt or is_unix_allowed
        self._starts, self._decisions = config.ranges
        self._exempt_starts, self._exempt = config.exempt_ranges
        self._deny_files = [self.ctx.address_list(DENY_FILE, path) for path in config.deny_file]
        self._allow_files = [self.ctx.address_list(ALLOW_FILE, path) for path in config.allow_file]
        self._files = (*self._deny_files, *self._allow_files)
        allowlist = Allowlist(self._is_exempt_proxy, self._refuse_strangers) if self.is_allowlist else None
        self._gate = AddressGate(self._is_allowed, allowlist, self._refusal(), self.ctx.count("denied"))
        self.on_request = self._gate.on_request
        for each in self._files:
            each.observers.add(self._on_list_change)

    def stop(self) -> None:
        """Stop following the files, and break the reference cycles."""
        for each in self._files:
            each.observers.discard(self._on_list_change)
        del self.on_request, self._gate

    def _on_list_change(self) -> None:
        self._gate.reset(self._refusal())

    def _refusal(self) -> Reply:
        # A missing list is not the client's fault, and a 403 could get the client banned.
        return reply(self.config.status if all(each.networks for each in self._files) else 503)

    def _is_allowed(self, client: str) -> bool:
        return self._decide(client)[0]

    def _refuse_strangers(self, req: Request, relayed: list[str]) -> str:
        """Log and return why an allowed sender may not pass on a request of these clients, or return ""."""
        if self._is_named_gateway(req.client):
            return ""
        stranger = next((each for each in relayed if not self._decide(each)[0]), "")
        return stranger and report_stranger(req, stranger)

    def _is_named_gateway(self, sender: str) -> bool:
        if is_named_gateway(sender, self._listed):
            return True
        if not self._allow_files or sender in LOCAL_SENDERS:
            return False
        # A loaded file has only merged ranges, so an address is single if its neighbour is missing.
        address, lists = ip_to_int(sender), [each.networks for each in self._allow_files]
        return any(each and each.has(address) and not each.has(address ^ 1) for each in lists)

    def admits_only_listed(self) -> bool:
        """Whether the settings list who may enter."""
        return bool(self.config.allow) or self.is_allowlist

    def explain(self, req: Request) -> str:
        """Name the file or the exemption that decides about a request, for `lb explain`, or return ""."""
        if missing := [each.path for each in self._files if each.networks is None]:
            return f"{missing[0]} is not loaded"
        if self.is_allowlist and not (req.verified_client or self._is_exempt_proxy(req)):
            return "the client's address is unknown"
        allowed, source = self._decide(req.client)
        if allowed and self.is_allowlist and (reason := self._refuse_strangers(req, relayed_clients_of(req))):
            return reason
        return f"the client is in {source}" if source else ""

    def _is_exempt_proxy(self, req: Request) -> bool:
        """Whether a request from an unknown client may be the health check of a proxy in `exempt`."""
        return req._origin.client_info.may_be_proxy and req.client in self._exempt_proxies

    def _decide(self, client: str) -> tuple[bool, str]:
        """Return whether a client is allowed, and the source of that decision unless it is an inline list."""
        try:
            address = ip_to_int(client)
        except ValueError:
            return self._unix and client.startswith("unix:"), ""
        if self.config.exempt and self._exempt[bisect_right(self._exempt_starts, address) - 1]:
            return True, "exempt"
        inline = self._decisions[bisect_right(self._starts, address) - 1]
        # The IPv4 address of a client behind NAT64 or a tunnel can deny that client, but never admit it.
        embedded = None
        if address >= V6 and ":" not in (key := client_network(client)):
            embedded = ip_to_int(key)
            if self._decisions[bisect_right(self._starts, embedded) - 1] is False:
                inline = False
        for file in self._deny_files:
            networks = file.networks
            if networks is None or networks.has(address) or (embedded is not None and networks.has(embedded)):
                return False, f"{DENY_FILE} {file.path}"
        if inline is not None:
            return inline, ""
        for file in self._allow_files:
            if file.networks is not None and file.networks.has(address):
                return True, f"{ALLOW_FILE} {file.path}"
        return self._default, f"no {ALLOW_FILE}" if self._allow_files else ""


def ip_to_int(text: str) -> int:
    """Convert an address to an integer, treating IPv4-mapped as IPv4. May raise ValueError."""
    try:
        if ":" not in text:
            return int.from_bytes(inet_pton(AF_INET, text), "big")
        number = int.from_bytes(inet_pton(AF_INET6, text.partition("%")[0]), "big")
    except OSError:
        raise ValueError(f"{text!r} is not a valid IP address") from None
    return number - MAPPED if number >> 32 == MAPPED >> 32 else V6 + number


def cidr_to_span(network: str, allowed: bool) -> Span:
    """Return a CIDR network as (first address, last address + 1, allowed)."""
    address, _, length = network.partition("/")
    first = ip_to_int(address)
    is_v6 = ":" in address
    return first, first + (1 << (128 if is_v6 else 32) - int(length)), allowed


def flatten_spans(spans: list[Span]) -> tuple[list[int], list[bool | None]]:
    """
    Flatten networks into disjoint ranges. Return their starts, and whether each is allowed (None: unlisted).

    Two CIDR networks are either disjoint or nested. The networks that contain an address therefore
    form a stack with the longest prefix on top. Of two equal networks, the denying one is on top.
    """
    starts = [0]
    decisions: list[bool | None] = [None]

    def add_boundary(at: int, allowed: bool | None) -> None:
        if starts[-1] == at:
            decisions[-1] = allowed
        elif decisions[-1] != allowed:
            starts.append(at)
            decisions.append(allowed)

    stack: list[tuple[int, bool]] = []
    for first, end, allowed in sorted(spans, key=lambda span: (span[0], -span[1], not span[2])):
        while stack and stack[-1][0] <= first:
            at, _ = stack.pop()
            add_boundary(at, stack[-1][1] if stack else None)
        add_boundary(first, allowed)
        stack.append((end, allowed))
    while stack:
        at, _ = stack.pop()
        add_boundary(at, stack[-1][1] if stack else None)
    return starts, decisions
