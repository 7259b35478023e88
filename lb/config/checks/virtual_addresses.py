"""Checks that the other settings let a virtual address reach a listener and fail over."""

from collections.abc import Iterator
from typing import Final

from lb.config.sections.schema import Config
from lb.config.source.findings import ConfigFinding, warning
from lb.config.values.addresses import Address, parse_listen_address

# keepalived needs up to 1 s to start a check, 2 s to confirm a 503, and 0.4 s to move the address.
SHUTDOWN_DELAY_MIN_S: Final = 4.0
NO_PROBE_ADDRESS: Final = (
    "keepalived cannot check this instance, so a virtual address would stay on it after a failure"
)
PROBE_ADDRESS_HINT: Final = (
    'set admin.probe_address = "127.0.0.1:9902", restart Accord, and generate keepalived.conf again with'
    " `lb cluster keepalived`"
)


def local_probe_address(config: Config) -> Address | None:
    """Return the address at which any local user can always get /readyz over plain HTTP, or None."""
    admin = config.admin
    virtual = config.cluster.virtual_addresses if config.cluster else ()
    if admin.probe_address is not None:
        probe = parse_listen_address(admin.probe_address)
        if probe.is_wildcard:
            return Address("::1" if probe.host == "::" else "127.0.0.1", probe.port)
        if not probe.path and probe.host not in virtual:
            return probe
    address = parse_listen_address(admin.address)
    return address if address.is_local and not address.path and admin.tls is None else None


def virtual_address_warnings(config: Config) -> Iterator[ConfigFinding]:
    """Yield a warning for each setting that defeats `cluster.virtual_addresses`."""
    if config.cluster is None:
        return
    if not config.cluster.virtual_addresses:
        if config.cluster.unicast_peers:
            yield warning(
                ("cluster", "unicast_peers"),
                "cluster.unicast_peers has no effect; set cluster.virtual_addresses, or remove it",
            )
        return
    if local_probe_address(config) is None:
        yield warning(("cluster", "virtual_addresses"), f"{NO_PROBE_ADDRESS}; {PROBE_ADDRESS_HINT}")
    if config.instance.shutdown_delay < SHUTDOWN_DELAY_MIN_S:
        yield warning(
            ("cluster", "virtual_addresses"),
            "instance.shutdown_delay ends before keepalived has moved a virtual address, so a restart"
            f' refuses connections; set it to at least "{SHUTDOWN_DELAY_MIN_S:g}s"',
        )
    bound = [parse_listen_address(text) for each in config.listener.values() for text in each.address]
    hosts = {each.host for each in bound if not each.path}
    for address in config.cluster.virtual_addresses:
        if hosts.isdisjoint(("", address, "::" if ":" in address else "0.0.0.0")):
            yield warning(
                ("cluster", "virtual_addresses"),
                f"no listener accepts connections on the virtual address {address}, so its clients are"
                ' refused; listen on all addresses, as ":443" does',
            )
