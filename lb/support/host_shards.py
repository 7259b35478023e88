"""Divides runtime host names into shards, both in the registry and in the data directory."""

import os
from hashlib import sha256
from typing import Final
from zlib import crc32

SHARDS: Final = 256
FILE_STEM_LENGTH_MAX: Final = 200  # A host name and a suffix can exceed the limit for a file name.
REMOVED: Final = ".removed"  # The suffix of a removed name's file, which was last modified at the removal.


def shard_of(name: str) -> int:
    """Return the index of the shard that holds a name."""
    return crc32(name.encode(errors="replace")) % SHARDS


def acme_directory_in(data_dir: str) -> str:
    """Return the directory in which an instance stores everything that concerns ACME."""
    return os.path.join(data_dir, "acme")


def shard_directory(acme_directory: str, shard: int) -> str:
    """Return the directory with the certificates of one shard's names."""
    return f"{acme_directory}/hosts/{shard:02x}"


def certificate_path(acme_directory: str, name: str) -> str:
    """Return the path of the file with the certificate and key of a valid runtime host name."""
    return f"{shard_directory(acme_directory, shard_of(name))}/{_file_stem(name)}.pem"


def stand_in_directory(acme_directory: str) -> str:
    """Return the directory with the certificates that runtime names use until they have their own."""
    return f"{acme_directory}/stand-ins"


def stand_in_path(acme_directory: str, name: str) -> str:
    """Return the path of the stand-in certificate and key for a valid host name or wildcard."""
    return f"{stand_in_directory(acme_directory)}/{_file_stem(name)}.pem"


def _file_stem(name: str) -> str:
    return name if len(name) <= FILE_STEM_LENGTH_MAX else sha256(name.encode()).hexdigest()
