"""The access log files of sites, of which a worker keeps only the most recently used ones open."""

from typing import Final

from lb.model import SITE_PLACEHOLDER
from lb.telemetry.line_writer import LineWriter
from lb.telemetry.request_record import Record

OPEN_FILES_MAX: Final = 64
CLOSE_INTERVAL_S: Final = 10.0  # This releases the file of a site that is idle or has been removed.


class SiteLogs:
    """
    Writes lines to one file for each site. A file is created by its first line.

    Attributes:
        template: The path, with `SITE_PLACEHOLDER`.
        problem: The file and the reason for the latest line that was dropped.
    """

    def __init__(self, template: str) -> None:
        self.template = template
        self.problem = ""
        self._dropped = 0
        self._closed_at = 0.0
        self._writers: dict[str, LineWriter] = {}  # The least recently used one is first.

    def write(self, records: list[Record], lines: list[bytes]) -> None:
        """Write the line of each record that belongs to a site, or drop and count it."""
        by_site: dict[str, list[bytes]] = {}
        for index, record in enumerate(records):
            own = by_site.get(record.site_name)
            if own is None:
                own = by_site[record.site_name] = []
            own.append(lines[index])
        by_site.pop("", None)
        for site, batch in by_site.items():
            writer = self._writer_for(site)
            before = writer.dropped
            writer.write(batch)
            if writer.dropped > before:
                self._dropped += writer.dropped - before
                self.problem = f"{writer.target}: {writer.problem}"

    def take_dropped(self) -> int:
        """Return the number of lines that were dropped since the last call."""
        dropped, self._dropped = self._dropped, 0
        return dropped

    def tick(self, now: float) -> None:
        """Close the files from time to time. `now` is monotonic time in seconds."""
        if now - self._closed_at >= CLOSE_INTERVAL_S:
            self._closed_at = now
            self.close()

    def close(self) -> None:
        """Close all files. The next line opens its file by name, so this also follows log rotation."""
        for writer in self._writers.values():
            writer.close(wait=0.0)
        self._writers.clear()

    def _writer_for(self, site: str) -> LineWriter:
        writer = self._writers.pop(site, None)
        if writer is None:
            if len(self._writers) >= OPEN_FILES_MAX:
                self._writers.pop(next(iter(self._writers))).close(wait=0.0)
            writer = LineWriter(self.template.replace(SITE_PLACEHOLDER, site))
        self._writers[site] = writer
        return writer
