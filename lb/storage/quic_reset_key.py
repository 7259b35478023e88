"""
The key of an instance's QUIC stateless reset tokens, which must outlive a crash (RFC 9000 10.3.2).

Two instances with the same key could be made to reveal each other's tokens (RFC 9000 21.11). The key
therefore also depends on the file's inode and on the machine, so that a copied data_dir has another one.
"""

import contextlib
import hmac
import logging
import secrets
from pathlib import Path

from lb.errors import error_reason
from lb.storage.atomic_file import AtomicFileIo, CorruptFileError, NotDurableError, encode_checksummed
from lb.storage.data_format import DATA_FORMAT

log = logging.getLogger(__name__)

KEY_FILE = "quic-reset-key.json"
SECRET_BYTES = 32
MACHINE_ID_FILE = Path("/etc/machine-id")


def load_reset_key(data_dir: str | Path) -> str:
    """
    Return the key in hexadecimal, and create its file if that is missing or damaged.

    If the disk fails, log a warning and return "". The caller must hold the lock on `data_dir`.
    """
    path = Path(data_dir) / KEY_FILE
    try:
        secret, inode = _load_or_store_secret(path), path.stat().st_ino
    except OSError as error:
        log.warning(
            "cannot use %s: %s; after a crash, HTTP/3 clients will wait for a timeout before they reconnect;"
            " check the disk that holds instance.data_dir",
            path,
            error_reason(error),
        )
        return ""
    machine = b""
    with contextlib.suppress(OSError):  # Most containers have no machine ID.
        machine = MACHINE_ID_FILE.read_bytes()
    return hmac.digest(secret.encode(), b"%d %s" % (inode, machine), "sha256").hex()


def _load_or_store_secret(path: Path) -> str:
    disk = AtomicFileIo()
    with contextlib.suppress(CorruptFileError):
        if isinstance(stored := disk.read_checksummed(path, DATA_FORMAT), str):
            return stored
    secret = secrets.token_hex(SECRET_BYTES)
    with contextlib.suppress(NotDurableError):
        disk.replace(path, encode_checksummed(DATA_FORMAT, secret))
    return secret
