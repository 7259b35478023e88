"""The format version that the data directory, snapshots and backups share."""

from typing import Final

from lb.errors import StartError

# Increase this if an older version would misread the data. Additions use a feature level instead.
# Each increase needs a step in `lb.cluster.conversion.steps`, and a release in tests/versions/record.py.
DATA_FORMAT: Final = 5


class UnsupportedFormatError(StartError):
    """Stored data has a format that this version cannot read. The data is never changed."""


def require_known_format(found: object, subject: str, alternative: str) -> None:
    """
    Check the format version of stored data, before any other part of it is used.

    Args:
        found: The version that the data declares.
        subject: The data's name in the error message.
        alternative: What the operator can do besides running the version that wrote the data.

    Raises:
        UnsupportedFormatError: `found` is neither `DATA_FORMAT` nor an earlier format.
    """
    if type(found) is not int or not 1 <= found <= DATA_FORMAT:
        raise UnsupportedFormatError(
            f"{subject} has format {found}, but this version of Accord reads only formats 1 to "
            f"{DATA_FORMAT}; nothing was changed",
            unsupported_format_hint(alternative),
        )


def unsupported_format_hint(alternative: str) -> str:
    """Return the remedy for data in another format. See `require_known_format` for `alternative`."""
    return f"run the version of Accord that wrote it, or {alternative}"
