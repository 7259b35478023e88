"""
Holds the tables of the `redirect_map` plugin, which builds them from its settings.

Like an error page, a table reaches the workers by its digest, and only once, however many routes use it.
"""

from collections.abc import Callable
from typing import Final

from lb.fs.safe_open import ProtectedFiles, read_regular_file
from lb.plugin.loader import source_digest
from lb.support.text_files import is_blank

FILE_BYTES_MAX: Final = 16 * 1024**2
TOTAL_BYTES_MAX: Final = 32 * 1024**2  # All tables together must fit into a frame for the workers.


class RedirectTables:
    """
    Collects the tables of a config. `protected` is set for a rollout, which may name only public files.

    Attributes:
        texts: Each table as JSON, by its digest.
        files: The digest of each file's content, by its name.
    """

    def __init__(self, protected: ProtectedFiles | None = None) -> None:
        self.texts: dict[str, str] = {}
        self.files: dict[str, str] = {}
        self._protected = protected
        self._digests: dict[str, str] = {}  # By the settings that give the table.

    def add(self, settings: str, build: Callable[[], str]) -> str:
        """Return the digest of the table for these `settings`, which is built once. Raises ValueError."""
        if settings in self._digests:
            return self._digests[settings]
        text = build()
        digest = source_digest(text.encode())
        if digest not in self.texts and len(text) + sum(map(len, self.texts.values())) > TOTAL_BYTES_MAX:
            raise ValueError(f"all redirect tables together exceed {TOTAL_BYTES_MAX >> 20} MiB; remove rows")
        self.texts[digest], self._digests[settings] = text, digest
        return digest

    def read(self, file: str) -> bytes:
        """Return the content of a table's file. Raises OSError or ValueError."""
        is_rollout = self._protected is not None
        content = read_regular_file(file, FILE_BYTES_MAX, protected=self._protected, public=is_rollout)
        if len(content) > FILE_BYTES_MAX:
            raise ValueError(f"the file is larger than {FILE_BYTES_MAX >> 20} MiB; remove rows")
        if is_blank(content):
            raise ValueError("the file is empty, as after a failed export; if you mean that, add a # comment")
        self.files[file] = source_digest(content)
        return content
