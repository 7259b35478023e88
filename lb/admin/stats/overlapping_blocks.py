"""Finds the client blocks that overlap an address or a network."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_network

from lb.registry.client_blocks import Block


def format_network(network: IPv4Network | IPv6Network) -> str:
    """Format a network as a block key. A single IPv4 address has no `/32` suffix."""
    return str(network).removesuffix("/32") if network.version == 4 else str(network)


def enclosing_networks(client: str, sizes: Sequence[int]) -> Iterator[str]:
    """Yield the canonical networks with these prefix lengths that contain `client`."""
    with suppress(ValueError):  # A Unix socket client has no IP address.
        network = ip_network(client)
        for bits in sizes:  # Trying every prefix length took 0.5 s for a page of clients.
            if bits <= network.prefixlen:
                yield format_network(network.supernet(new_prefix=bits))


def enclosing_blocks(blocks: Mapping[str, Block], client: str, now: float) -> list[str]:
    """Return the unexpired blocks that apply to all of `client`, the narrowest first."""
    networks = enclosing_networks(client, range(128, 0, -1))
    return [each for each in networks if each in blocks and blocks[each].until > now]


def describe_remaining_blocks(blocks: Mapping[str, Block], client: str, now: float) -> list[str]:
    """Return a warning for each reason why an address or a network is still blocked after an unblock."""
    warnings = [
        f"{client} is still blocked as part of {each}; to end that, run `lb client unblock {each}`"
        for each in enclosing_blocks(blocks, client, now)
        if each != client
    ]
    if inner := _blocks_within(blocks, client, now):
        more = f", as are {len(inner) - 1:,} more" if len(inner) > 1 else ""
        warnings.append(f"within {client}, {inner[0]} is still blocked{more}; see `lb client list`")
    return warnings


def _blocks_within(blocks: Mapping[str, Block], client: str, now: float) -> list[str]:
    network = ip_network(client)
    if network.num_addresses == 1:
        return []
    others = (ip_network(each) for each, block in blocks.items() if block.until > now)
    return [
        format_network(each)
        for each in others
        if each.prefixlen > network.prefixlen and each.network_address in network
    ]
