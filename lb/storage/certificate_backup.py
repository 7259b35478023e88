"""
Reads and restores the certificates that an instance stores in its data directory, for backups.

Each entry is named by its path in that directory. It holds a certificate chain followed by its key, the
secret of the ACME account, or the cookie secret. The instance notices restored certificates as it notices
any replaced certificate. The functions block.
"""

import re
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

from lb.storage.atomic_file import write_atomically
from lb.storage.cookie_secret import COOKIE_SECRET_FILE, parse_cookie_secret
from lb.storage.data_dir import DIRECTORY_MODE
from lb.support.lazy_import import LazyModule

if TYPE_CHECKING:
    from cryptography import exceptions, x509
    from cryptography.hazmat.primitives import serialization
else:  # Only the library is deferred. Accord's own files may have been replaced by the time of a backup.
    exceptions = LazyModule("cryptography.exceptions")
    serialization = LazyModule("cryptography.hazmat.primitives.serialization")
    x509 = LazyModule("cryptography.x509")

ACCOUNT_SECRET: Final = "acme/account.secret"
SECRETS: Final = (ACCOUNT_SECRET, COOKIE_SECRET_FILE)
PATTERNS: Final = (*SECRETS, "acme/*.pem", "acme/hosts/*/*.pem", "self-signed/*.pem")
PAGE_ENTRIES_MAX: Final = 1000
SELF_SIGNED_DAYS_LEFT_MIN: Final = 30  # Renew early, because an instance may run for a long time.
KEY_MARKER: Final = "-----BEGIN PRIVATE KEY-----"

_CERTIFICATE_NAME: Final = re.compile(r"(acme|acme/hosts/[0-9a-f]{2}|self-signed)/[A-Za-z0-9_.:\[\]-]+\.pem")

# "kept" means that the instance's own certificate is the same or a better one.
Outcome = Literal["restored", "kept", "expired", "invalid"]


def read_entries(data_dir: Path, after: str) -> dict[str, str]:
    """Return the first entries whose names sort after `after`, in order. Raise OSError on failure."""
    names = (str(path.relative_to(data_dir)) for pattern in PATTERNS for path in data_dir.glob(pattern))
    page = sorted(name for name in names if name > after)[:PAGE_ENTRIES_MAX]
    return {name: _read_entry(data_dir, name) for name in page}


def restore_entries(
    data_dir: Path, entries: Mapping[str, str], now: float, *, dry_run: bool
) -> dict[str, Outcome]:
    """
    Store the entries that the instance needs, and return what became of each. `now` is Unix time.

    Raises:
        OSError, OperatorError: A file cannot be read or written. Earlier entries stay restored.
    """
    outcomes: dict[str, Outcome] = {}
    for name, saved in entries.items():
        if name not in SECRETS and not _CERTIFICATE_NAME.fullmatch(name):
            outcomes[name] = "invalid"
            continue
        current = _read_entry(data_dir, name)
        outcomes[name] = _decide(name, saved, current, datetime.fromtimestamp(now, UTC))
        if outcomes[name] == "restored" and not dry_run:
            if name == ACCOUNT_SECRET and current:  # It is the only key to the account that it replaces.
                write_atomically(data_dir / f"{name}.replaced", current.encode())
            _write_entry(data_dir, name, saved)
    return outcomes


def _decide(name: str, saved: str, current: str, now: datetime) -> Outcome:
    if saved == current:
        return "kept"
    if name in SECRETS:
        return _decide_secret(name, saved, current)
    if (theirs := _parse(saved)) is None:
        return "invalid"
    if theirs.not_valid_after_utc <= now:
        return "expired"
    if (ours := _parse(current)) is None:
        return "restored"
    if name.startswith("self-signed/"):
        # A new machine has just made its own, but clients trust the saved one until it is due for renewal.
        is_better = theirs.not_valid_after_utc - now > timedelta(days=SELF_SIGNED_DAYS_LEFT_MIN)
    else:
        is_better = theirs.not_valid_before_utc > ours.not_valid_before_utc
    return "restored" if is_better else "kept"


def _decide_secret(name: str, saved: str, current: str) -> Outcome:
    if name == ACCOUNT_SECRET:
        return "restored" if re.fullmatch(r"[0-9a-f]{64}", saved) else "invalid"
    # An old backup must not undo a replacement, which would make the ended sessions valid again.
    if (theirs := parse_cookie_secret(saved)) is None:
        return "invalid"
    return "restored" if theirs.supersedes(parse_cookie_secret(current)) else "kept"


def _parse(entry: str) -> x509.Certificate | None:
    """Return an entry's first certificate, or None unless the entry also has its key."""
    chain, marker, key = entry.partition(KEY_MARKER)
    try:
        leaf = x509.load_pem_x509_certificates(chain.encode())[0]
        private_key = serialization.load_pem_private_key((marker + key).encode(), None)
        return leaf if leaf.public_key() == private_key.public_key() else None
    except ValueError, TypeError, x509.InvalidVersion, exceptions.UnsupportedAlgorithm:
        return None


def _key_path(data_dir: Path, name: str) -> Path | None:
    """Return the file with an entry's key, or None if the entry is a single file."""
    is_single = name in SECRETS or name.startswith("acme/hosts/")
    return None if is_single else (data_dir / name).with_suffix(".key")


def _read_entry(data_dir: Path, name: str) -> str:
    """Return an entry's text, or "" if one of its files is missing."""
    try:
        paths = filter(None, (data_dir / name, _key_path(data_dir, name)))
        return "".join(path.read_text("utf-8", "replace") for path in paths)
    except FileNotFoundError:
        return ""


def _write_entry(data_dir: Path, name: str, text: str) -> None:
    for directory in reversed(Path(name).parents):
        (data_dir / directory).mkdir(DIRECTORY_MODE, exist_ok=True)
    if key_path := _key_path(data_dir, name):
        text, marker, key = text.partition(KEY_MARKER)
        write_atomically(key_path, (marker + key).encode())
    write_atomically(data_dir / name, text.encode())
