"""Makes a listener present each site's own certificate, although others may also be valid for its hosts."""

from collections.abc import Iterable, Iterator, Mapping

from lb.http.routes.host_patterns import wildcard_for
from lb.model import CertificateRef

FilePair = tuple[str, str]  # The paths of a certificate and its key.


def reserve_site_hosts(
    served: Mapping[FilePair, CertificateRef], chosen: Iterable[tuple[FilePair, str]]
) -> Iterator[CertificateRef]:
    """
    Yield the certificates in order, each with the server names that select it.

    `chosen` pairs a certificate with a host of a site that uses it. If other certificates cover that
    host too, it is removed from their names, and added to those of a chosen wildcard certificate.
    A choice is ignored if the certificate is not served or does not cover the host.
    """
    names = {files: dict.fromkeys(certificate.names) for files, certificate in served.items()}
    listing: dict[str, set[FilePair]] = {}
    for files, own in names.items():
        for name in own:
            listing.setdefault(name, set()).add(files)
    owners: dict[str, set[FilePair]] = {}
    for files, host in chosen:
        if files in listing.get(host, ()) or files in listing.get(wildcard_for(host), ()):
            owners.setdefault(host, set()).add(files)
    for host, wanted in owners.items():
        exact = listing.get(host, set())
        candidates = exact or listing[wildcard_for(host)]
        if not candidates.issubset(wanted):
            for files in exact - wanted:
                del names[files][host]
            for files in wanted:
                names[files][host] = None
    for files, certificate in served.items():
        selecting = tuple(names[files])
        yield certificate if selecting == certificate.names else CertificateRef(certificate.digest, selecting)
