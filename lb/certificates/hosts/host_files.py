"""
Stores the certificates of runtime host names: one file per name, with the chain and the key.

A file's first line says when and from which CA the certificate was obtained. That time is also the
file's modification time, so one `stat` shows that a file is the one that the registry lists. Workers
read the files themselves, and the controller keeps nothing about them in memory.
"""

import errno
import os
import re
import threading
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from lb.certificates.renewal import RESERVED_BYTES
from lb.certificates.stand_ins import KEY_MARKER
from lb.registry.hosts import HostCertificate
from lb.storage.atomic_file import AtomicFileIo
from lb.storage.data_dir import DIRECTORY_MODE
from lb.support.host_shards import REMOVED, certificate_path, shard_directory

FILE_BYTES_MAX: Final = 24 * 1024  # A chain and its key need about 4 KiB.
RETAINED_S: Final = 7 * 86_400.0  # A name that is added again within this time needs no order.

_HEADER: Final = re.compile(rb"# obtained ([0-9]{1,11}) from ([0-9a-f]{1,16})\n")
_SHORTAGES: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)  # These errors say nothing about a file.


class CertificateFile(NamedTuple):
    """The content of a valid file, and the registry's record of it."""

    certificate: HostCertificate
    content: bytes

    @property
    def chain(self) -> str:
        """The PEM text without the private key."""
        return self.content.partition(KEY_MARKER)[0].decode(errors="replace")


def file_content(pem: str, issuer: str, obtained_at: int) -> bytes:
    """Return the content of the file for a chain and its key."""
    return f"# obtained {obtained_at} from {issuer}\n{pem}".encode()


def parse_file(name: str, content: bytes) -> CertificateFile | None:
    """Return the file if it has a certificate for the name and the matching key, and otherwise None."""
    from cryptography import exceptions, x509  # noqa: PLC0415  # A config without ACME never needs these.
    from cryptography.hazmat.primitives.serialization import load_pem_private_key  # noqa: PLC0415

    header = _HEADER.match(content)
    if header is None or len(content) > FILE_BYTES_MAX:
        return None
    chain, marker, key = content.partition(KEY_MARKER)
    try:
        leaf = x509.load_pem_x509_certificates(chain)[0]
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        if leaf.public_key() != load_pem_private_key(marker + key, None).public_key():
            return None
    except (
        ValueError,
        TypeError,
        x509.ExtensionNotFound,
        x509.InvalidVersion,
        exceptions.UnsupportedAlgorithm,
    ):
        return None
    if name not in map(str.lower, names.get_values_for_type(x509.DNSName)):
        return None
    not_before, not_after = leaf.not_valid_before_utc.timestamp(), leaf.not_valid_after_utc.timestamp()
    issued = HostCertificate(int(not_before), int(not_after), header[2].decode(), int(header[1]))
    return CertificateFile(issued, content)


class HostFiles:
    """The files below one ACME directory. The methods block, and are safe to call from any thread."""

    def __init__(self, acme_directory: str) -> None:
        self.directory = acme_directory
        self._lock = threading.RLock()

    def read(self, name: str) -> CertificateFile | None:
        """Return a name's file, or None if it is missing or damaged. A removed file is restored."""
        path = certificate_path(self.directory, name)
        with self._lock:
            try:
                if not os.path.exists(path):
                    os.rename(path + REMOVED, path)
                with open(path, "rb") as stream:
                    file = parse_file(name, stream.read(FILE_BYTES_MAX + 1))
            except OSError as error:
                if error.errno in _SHORTAGES:
                    raise
                return None
            if file is not None and _modified_at(path) != file.certificate.obtained_at:
                with suppress(OSError):  # The file is then only parsed more often.
                    _set_modified_at(path, file.certificate.obtained_at)
            return file

    def write(self, name: str, file: CertificateFile) -> None:
        """Store a file unless a newer one exists. Raises the errors of `AtomicFileIo.replace`."""
        path = certificate_path(self.directory, name)
        with self._lock:
            if self._obtained_at(name) < file.certificate.obtained_at:
                _make_parents(Path(path))
                AtomicFileIo().replace(Path(path), file.content)
                _set_modified_at(path, file.certificate.obtained_at)

    def reserve(self, name: str) -> None:
        """Check that a file can be written, because CAs also rate-limit issued certificates."""
        disk, path = AtomicFileIo(), Path(certificate_path(self.directory, name))
        with self._lock:
            _make_parents(path)
            disk.write(disk.temp_path(path), bytes(RESERVED_BYTES))

    def outdated(self, wanted: Mapping[str, int], suspects: Collection[str] = ()) -> dict[str, int]:
        """
        Return the names whose file is missing, damaged or older than `wanted`, which has `obtained_at` times.

        The values are the times of the files, or 0. Only the files of `suspects` are always parsed.
        """
        found = {
            name: self._obtained_at(name)
            for name, at in wanted.items()
            if name in suspects or _modified_at(certificate_path(self.directory, name)) != at
        }
        return {name: at for name, at in found.items() if at < wanted[name]}

    def remove_others(self, shard: int, names: Collection[str], now: float) -> None:
        """Mark a shard's files as removed unless `names` has them, and delete old leftovers."""
        directory = shard_directory(self.directory, shard)
        kept = {certificate_path(self.directory, name) for name in names}
        with self._lock, suppress(FileNotFoundError):
            for path in {f"{directory}/{each}" for each in os.listdir(directory)} - kept:
                if path.endswith(".pem"):
                    _set_modified_at(path, now)
                    os.rename(path, path + REMOVED)
                elif now - _modified_at(path) > RETAINED_S:
                    os.unlink(path)

    def _obtained_at(self, name: str) -> int:
        file = self.read(name)
        return file.certificate.obtained_at if file else 0


def _modified_at(path: str) -> float:
    try:
        return os.stat(path).st_mtime
    except OSError:
        return -1.0


def _set_modified_at(path: str, at: float) -> None:
    os.utime(path, (at, at))


def _make_parents(path: Path) -> None:
    """Create the ACME directory, `hosts` and the shard's directory, for their owner only."""
    for directory in reversed(path.parents[:3]):
        directory.mkdir(DIRECTORY_MODE, exist_ok=True)
