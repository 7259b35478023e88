"""Pages of an operator's own for errors: read with the file, so that workers need no disk."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from lb.config.checks import Finding
from lb.config.positions import Path
from lb.config.schema import Config
from lb.named_file import read_named, read_public
from lb.plugin.code import digest_of

PAGE_BYTES_MAX: Final = 64 * 1024


@dataclass(slots=True)
class PagesRead:
    """`config` has the pages in it if `findings` is empty; `files` are where they came from."""

    config: Config
    findings: list[Finding] = field(default_factory=list)
    files: dict[str, bytes] = field(default_factory=dict)


def read_pages(config: Config, *, rolled_out: bool = False) -> PagesRead:
    """
    Read the pages that listeners name; the names are absolute by now.

    A rollout may come from anybody whom the admin lets in, and names only what all may read.
    """
    read_file = read_public if rolled_out else read_named
    read = PagesRead(config)
    listeners = {}
    for name, listener in config.listener.items():
        pages = {}
        for status, file in listener.error_pages.items():
            try:
                page = read_file(file, PAGE_BYTES_MAX)
                if len(page) > PAGE_BYTES_MAX:
                    raise ValueError(f"the error page is larger than {PAGE_BYTES_MAX // 1024} KiB")
                pages[status] = {"digest": digest_of(page), "text": page.decode()}
                read.files[file] = page
            except (OSError, ValueError) as error:
                reason = error.strerror if isinstance(error, OSError) else str(error)
                path: Path = ("listener", name, "error_pages", status)
                read.findings.append(Finding(path, f"{file}: {reason}"))
        listeners[name] = listener.model_copy(update={"pages": pages}) if pages else listener
    if read.files and not read.findings:
        read.config = config.model_copy(update={"listener": listeners})
    return read
