"""Reads the files from which `lb compare` takes its requests."""

from collections.abc import Container, Iterator, Sequence
from functools import partial
from typing import Final

import click

from lb.cli.toolkit.output import format_count
from lb.compare.client import Origin
from lb.compare.logs import choose, parse_log_line
from lb.compare.requests import SAFE_METHODS, Request, make_request, parse_host
from lb.compare.url_lists import UrlListError, parse_url_list
from lb.compare.verdicts import Purpose
from lb.errors import UsageError
from lb.nginx_import.samples import SampleUrl, sample_urls
from lb.nginx_import.syntax.parser import load_config
from lb.support.host_port import join_host_port
from lb.support.text_files import ENCODING, NOT_UTF8

REQUESTS_MAX: Final = 100_000  # The distinct requests that are read from one file.
LINE_LENGTH_MAX: Final = 64 * 1024
TARGET_LENGTH_MAX: Final = 8 * 1024  # nginx's default limit. Longer targets in a log are skipped.
_BROWSER_HEADERS: Final = frozenset({"accept", "accept-language", "origin", "referer", "user-agent"})
_FRAMING_HEADERS: Final = frozenset({"content-length", "expect", "transfer-encoding"})


class RequestSources:
    """Collects distinct requests, and notes about what was left out."""

    def __init__(self, old: Origin, hosts: Sequence[str]) -> None:
        self.requests: dict[Request, None] = {}
        self.rules: dict[Request, str] = {}
        self._purposes: dict[Request, Purpose] = {}
        self.pages: set[Request] = set()  # These are real URLs, which the old proxy should serve.
        self.notes: list[str] = []
        self._old = old
        self._hosts = hosts

    def purpose_of(self, request: Request) -> Purpose:
        """Return what nginx's config says about a request. One that visitors send is never stray."""
        purpose = self._purposes.get(request, Purpose.UNKNOWN)
        return Purpose.UNKNOWN if purpose is Purpose.STRAY and request in self.pages else purpose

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
        # A missing index can also cause a directory's 403, so a sample within it tests the rule better.
        parents = {
            (each.source, each.path.rpartition("/")[0] + "/") for each in usable if each.path[-1] != "/"
        }
        for each in filter(_is_harmless, usable):
            try:
                request = make_request(each.method, each.target, each.host)._replace(headers=each.headers)
            except ValueError as error:
                self.notes.append(f"{each.source} is skipped: {error}")
                continue
            self.requests[request] = None
            self.rules.setdefault(request, each.source)
            if each.is_stray:
                self._purposes[request] = Purpose.STRAY
            elif each.is_refused and (each.source, each.path) not in parents:
                self._purposes[request] = Purpose.REFUSED

    def add_list(self, path: str) -> None:
        """Add every URL of a list."""
        found: dict[Request, None] = {}
        last_heading = 0
        try:
            for line, request in parse_url_list(_read_lines(path)):
                if request is None:
                    last_heading = line
                else:
                    found[request] = None
                if len(found) > REQUESTS_MAX:
                    raise UsageError(f"{path} has more than {REQUESTS_MAX} URLs", "divide the list")
        except UrlListError as error:
            raise UsageError(f"{path}:{error.line}: {error}", error.hint) from None
        if last_heading:
            self.notes.append(f"{path}: skipped the heading, which ends at line {last_heading}")
        hint = "start each URL with /, http:// or https://; for an access log, use --log"
        self._add(path, list(found), found.keys(), hint)

    def add_log(self, path: str, count: int) -> None:
        """Add up to `count` of a log's GET and HEAD requests."""
        found: dict[Request, bool] = {}  # Whether each request has always failed.
        skipped = 0
        for line in filter(str.strip, _read_lines(path)):
            entry = parse_log_line(line)
            if (
                entry is None
                or entry.request.method not in SAFE_METHODS
                or len(entry.request.target) > TARGET_LENGTH_MAX
            ):
                skipped += 1
                continue
            found[entry.request] = entry.has_failed and found.get(entry.request, True)
            if len(found) == REQUESTS_MAX:
                self.notes.append(f"{path} is read only up to its first {REQUESTS_MAX} distinct requests")
                break
        if skipped:
            self.notes.append(
                f"{path}: skipped {format_count(skipped, 'line')} without a GET or HEAD request"
            )
        if len(found) > count:
            self.notes.append(f"{path}: using {count} of {len(found)} requests; for more, raise --log-max")
        served = [each for each, has_failed in found.items() if not has_failed]
        failed = [each for each, has_failed in found.items() if has_failed]
        hint = (
            "use the common or combined format, or JSON with the keys method and uri;"
            " for a list of URLs, use --urls"
        )
        self._add(path, choose(served, failed, count), set(served), hint)

    def _add(self, path: str, requests: Sequence[Request], pages: Container[Request], hint: str) -> None:
        if not requests:
            raise UsageError(f"{path} has no GET or HEAD request to compare", hint)
        hosts = self._hosts or [parse_host(join_host_port(self._old.host, 80))]
        if not self._hosts and not all(each.host for each in requests):
            self.notes.append(
                f"{path} lacks host names, so requests ask for {hosts[0]}; to change that, use --host"
            )
        for each in requests:
            named = [each._replace(host=host) for host in ([each.host] if each.host else hosts)]
            self.requests.update(dict.fromkeys(named))
            self.pages.update(named if each in pages else ())


def _is_harmless(sample: SampleUrl) -> bool:
    """Whether a sample changes nothing, and has no header that may be a password from the config."""
    names = {name for name, _ in sample.headers}
    may_send = names <= _BROWSER_HEADERS or (sample.is_refused and names.isdisjoint(_FRAMING_HEADERS))
    return sample.method in SAFE_METHODS and may_send


def _read_lines(path: str) -> Iterator[str]:
    """Yield the lines of a file, or of standard input for `-`, without the end of an overlong line."""
    try:
        with click.open_file(path, encoding=ENCODING, errors="surrogateescape") as file:
            is_start = True
            for number, part in enumerate(iter(partial(file.readline, LINE_LENGTH_MAX), "")):
                if not number and ("\0" in part or part.startswith("\x1f")):
                    hint = "export a spreadsheet as CSV; for a compressed file, use `zcat FILE |` and -"
                    raise UsageError(f"{path}: {NOT_UTF8}", hint)
                if is_start:
                    yield part
                is_start = part.endswith("\n")
    except OSError as error:
        raise UsageError(
            f"cannot read {path}: {error.strerror}", "check the path and its permissions"
        ) from None
