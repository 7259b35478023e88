"""Converts a backup of an earlier format before it is restored."""

from typing import Any

from lb.cluster.conversion.steps import MALFORMED, Conversion
from lb.storage.data_format import DATA_FORMAT, UnsupportedFormatError, require_known_format


def convert_backup(backup: Any, subject: str) -> Any:
    """
    Return a decoded backup in the current format. Other checks reject what is not a backup at all.

    Raises:
        UnsupportedFormatError: The format is unknown, or the backup is not valid in its format.
    """
    if not isinstance(backup, dict) or "revision" not in backup:
        return backup
    version = backup.get("format", 1)  # Format 1 had no such field.
    require_known_format(version, subject, "restore a backup that this version wrote")
    try:
        return Conversion(version).registry(backup) | {"format": DATA_FORMAT}
    except MALFORMED as error:
        raise UnsupportedFormatError(
            f"{subject} is not a valid backup of format {version}, so nothing was changed: {error!r}",
            "use the file as `lb backup` wrote it",
        ) from None
