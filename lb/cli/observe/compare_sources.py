"""Reads the files from which `lb compare` takes its requests."""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

import click

from lb.cli.toolkit.output import format_count
from lb.compare.client import Origin
from lb.compare.requests import (
    SAFE_METHODS,
    Request,
    make_request,
    most_varied,
    parse_host,
    parse_list_line,
    parse_log_line,
)
from lb.errors import UsageError
from lb.nginx_import.samples import sample_urls
from lb.nginx_import.syntax.parser import load_config
from lb.support.host_port import join_host_port
from lb.support.text_files import ENCODING, NOT_UTF8

REQUESTS_MAX: Final = 100_000  # The distinct requests that are read from one file.
LINE_LENGTH_MAX: Final = 64 * 1024
TARGET_LENGTH_MAX: Final = 8 * 1024  # nginx's default limit. Longer targets in a log are skipped.


class RequestSources:
    """Collects distinct requests, and notes about what was left out."""

    def __init__(self, old: Origin, hosts: Sequence[str]) -> None:
        self.requests: dict[Request, None] = {}
        self.rules: dict[Request, str] = {}
        self.notes: list[str] = []
        self._old = old
        self._hosts = hosts

    def add_nginx(self, path: str) -> None:
        """Add a request for each rule of the servers that listen like the old proxy's address."""
        samples = sample_urls(load_config(path))
        usable = [each for each in samples if each.scheme == self._old.scheme]
        # A container or a firewall may have mapped the port.
        usable = [each for each in usable if each.port == self._old.port] or usable
        if not usable:
            raise UsageError(
                f"{path} has no server for {self._old.scheme}", "check the file, and the scheme of OLD_URL"
            )
        if others := sorted({f"{each.port} ({each.scheme})" for each in set(samples) - set(usable)}):
            self.notes.append(f"{path} also listens on port {', '.join(others)}; compare that separately")
        for each in usable:
            if each.method not in SAFE_METHODS:
                continue
            try:
                request = make_request(each.method, each.target, each.host)
            except ValueError as error:
                self.notes.append(f"{each.source} is skipped: {error}")
            else:
                self.requests[request] = None
                self.rules.setdefault(request, each.source)

    def add_list(self, path: str) -> None:
        """Add every URL of a list."""
        found: dict[Request, None] = {}
        for number, line in enumerate(_read_lines(path), 1):
            try:
                request = parse_list_line(line)
            except ValueError as error:
                hint = "write one path or URL on each line; for an access log, use --log"
                raise UsageError(f"{path}:{number} is not a URL: {error}", hint) from None
            if request is not None:
                found[request] = None
            if len(found) > REQUESTS_MAX:
                raise UsageError(f"{path} has more than {REQUESTS_MAX} URLs", "divide the list")
        self._add(path, list(found), "write one path or URL on each line")

    def add_log(self, path: str, count: int) -> None:
        """Add up to `count` of a log's GET and HEAD requests."""
        found: dict[Request, None] = {}
        skipped = 0
        for line in filter(str.strip, _read_lines(path)):
            request = parse_log_line(line)
            if (
                request is None
                or request.method not in SAFE_METHODS
                or len(request.target) > TARGET_LENGTH_MAX
            ):
                skipped += 1
                continue
            found[request] = None
            if len(found) == REQUESTS_MAX:
                self.notes.append(f"{path} is read only up to its first {REQUESTS_MAX} distinct requests")
                break
        if skipped:
            self.notes.append(
                f"{path}: skipped {format_count(skipped, 'line')} without a GET or HEAD request"
            )
        if len(found) > count:
            self.notes.append(f"{path}: using {count} of {len(found)} requests; for more, raise --log-max")
        hint = "use a log in the common, combined or JSON format; for a list of URLs, use --urls"
        self._add(path, most_varied(list(found), count), hint)

    def _add(self, path: str, requests: Sequence[Request], hint: str) -> None:
        if not requests:
            raise UsageError(f"{path} has no GET or HEAD request to compare", hint)
        hosts = self._hosts or [parse_host(join_host_port(self._old.host, 80))]
        if not self._hosts and not all(each.host for each in requests):
            self.notes.append(
                f"{path} lacks host names, so requests ask for {hosts[0]}; to change that, use --host"
            )
        for each in requests:
            self.requests.update(
                (each._replace(host=host), None) for host in ([each.host] if each.host else hosts)
            )


def _read_lines(path: str) -> Iterator[str]:
    """Yield the lines of a file, or of standard input for `-`, without the end of an overlong line."""
    try:
        with click.open_file(path, encoding=ENCODING, errors="surrogateescape") as file:
            is_start = True
            for number, part in enumerate(iter(partial(file.readline, LINE_LENGTH_MAX), "")):
                if not number and ("\0" in part or part.startswith("\x1f")):
                    raise UsageError(f"{path}: {NOT_UTF8}", "if it is compressed, use `zcat FILE |` and -")
                if is_start:
                    yield part
                is_start = part.endswith("\n")
    except OSError as error:
        raise UsageError(
            f"cannot read {path}: {error.strerror}", "check the path and its permissions"
        ) from None
