"""Finds a listener's certificates for a server name."""

from lb.http.routes.host_patterns import wildcard_for
from lb.model import CertificateRef


class CertificateGroup:
    """Certificates with the same names. They share a context, so a handshake can choose the key type."""

    __slots__ = ("digests", "names")

    def __init__(self, names: frozenset[str]) -> None:
        self.names = names
        self.digests: tuple[str, ...] = ()


class CertificateIndex:
    """The certificates of one listener, by name. If several groups have a name, the first one wins."""

    __slots__ = ("_by_name", "default", "groups")

    def __init__(self) -> None:
        self.groups: dict[frozenset[str], CertificateGroup] = {}
        # With no readable certificate, this group stays empty and every handshake fails.
        self.default = CertificateGroup(frozenset())
        self._by_name: dict[str, CertificateGroup] = {}

    def add(self, certificate: CertificateRef, *, may_be_default: bool = True) -> None:
        """Add a certificate. The first one is the default, if it may be."""
        names = frozenset(certificate.names)
        group = self.groups.get(names)
        if group is None:
            group = CertificateGroup(names)
            if may_be_default and not self.groups:
                self.default = group
            self.groups[names] = group
            for name in names:
                self._by_name.setdefault(name, group)
        group.digests += (certificate.digest,)

    def find(self, name: str) -> CertificateGroup | None:
        """Return the group for a lower-case name, preferring an exact name to a wildcard."""
        return self._by_name.get(name) or self._by_name.get(wildcard_for(name))
