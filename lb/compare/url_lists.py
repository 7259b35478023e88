"""Reads the requests of a comparison from a list of URLs, or from a table that has a column of them."""

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Final

from lb.compare.requests import Request, make_request

LINES_EXAMINED_MAX: Final = 1000  # To find out whether a list has columns.
_DELIMITERS: Final = {",": "commas", ";": "semicolons"}
_URL_START: Final = re.compile(r"(?:(GET|HEAD) +)?(?=/|https?://)", re.IGNORECASE)
_NOTE: Final = re.compile(r"(?<! ) +#.*")


class UrlListError(ValueError):
    """A line of a list has no URL, or is ambiguous."""

    def __init__(self, line: int, problem: str, hint: str) -> None:
        super().__init__(problem)
        self.line, self.hint = line, hint


def parse_url_list(lines: Iterable[str]) -> Iterator[tuple[int, Request | None]]:
    """Yield each row's line number and request, or None for a heading. Raises UrlListError."""
    rest = ("" if line.lstrip().startswith("#") or not line.strip() else line for line in lines)
    start = list(islice(rest, LINES_EXAMINED_MAX))
    rows = csv.reader(chain(start, rest), delimiter=_delimiter(start), skipinitialspace=True, strict=True)
    column = None
    try:
        for row in rows:
            cells = [each.strip() for each in row]
            if column is None:
                column = next((index for index, cell in enumerate(cells) if _URL_START.match(cell)), None)
            if column is None and any(cells):
                yield rows.line_num, None
            elif any(cells) and (len(cells) == 1 or any(cells[column:][:1])):
                yield rows.line_num, _parse_cell(cells, column or 0, rows.line_num)
    except csv.Error as error:
        raise UrlListError(rows.line_num, f"the line is malformed: {error}", "check its quotes") from None


def _delimiter(lines: Sequence[str]) -> str:
    """Return what separates the columns. A plain list is a table with tabs that has only one column."""
    filled = {number: _NOTE.sub("", line).strip() for number, line in enumerate(lines, 1) if line}
    delimiter = max(["\t", *_DELIMITERS], key=lambda each: sum(each in line for line in filled.values()))
    found = {number: line for number, line in filled.items() if delimiter in line}
    if delimiter == "\t" or 2 * len(found) <= len(filled):
        return "\t"
    # A heading, quotes or an earlier column show that this is a table. Empty columns do no harm.
    if all(map(_URL_START.match, found.values())):
        for number, line in found.items():
            if delimiter in line.rstrip(delimiter):
                raise UrlListError(
                    number,
                    f"the {_DELIMITERS[delimiter]} may separate columns, or be part of the URLs",
                    f'for columns, add a first line such as "url{delimiter}note"; otherwise, quote each URL',
                )
    return delimiter


def _parse_cell(cells: Sequence[str], column: int, line: int) -> Request:
    text = _NOTE.sub("", cells[min(column, len(cells) - 1)])
    start = _URL_START.match(text)
    url = text[start.end() :] if start else text
    if start and len(cells) == 1 and len(url.split()) > 1:
        hint = "write a space in a URL as %20, separate columns with tabs, and start a note with #"
        raise UrlListError(line, "the space may end the URL, or be part of it", hint)
    try:
        return make_request(start[1].upper() if start and start[1] else "GET", url)
    except ValueError as error:
        hint = "correct or delete the line; for an access log, use --log"
        raise UrlListError(line, f"this is not a URL: {error}", hint) from None
