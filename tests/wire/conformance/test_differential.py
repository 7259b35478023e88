"""
Send the same bytes through Accord, nginx and HAProxy, and compare the results.

These tests check that the tables in differential_results.md are correct and complete.
"""

import re
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest

from harness.wire.inputs import INPUTS
from harness.wire.reference_proxies import VERSIONS, Talk, all_three, version

PAGE: Final = Path(__file__).with_name("differential_results.md")
COLUMNS: Final = ("Accord", "nginx", "HAProxy")
SHOWN_MAX: Final = 40
NO_REASON: Final = "\N{EN DASH}"


def outcome(response: bytes, passed: Sequence[bytes]) -> str:
    """Summarise the response statuses and the requests that the backend received."""
    codes = re.findall(rb"HTTP/1\.[01] ([0-9]{3})(?: |\r)", response)
    words = " ".join(code.decode() for code in codes)
    if not words:
        words = "closed" if not response else "no HTTP head"
    return "; ".join([words, *(format_request(each) for each in passed)])


def format_request(request: bytes) -> str:
    """Summarise a request: its method, target, body and the headers that the inputs vary."""
    head, _, body = request.partition(b"\r\n\r\n")
    line, *fields = head.decode("latin-1").split("\r\n")
    method, _, rest = line.partition(" ")
    target = rest.rpartition(" ")[0]
    shown = f"{method} {target}"
    for field in fields:
        name, _, value = field.partition(":")
        is_reported = name.lower().startswith(("x-odd", "x_odd", "te", "expect", "upgrade"))
        if is_reported or (name.lower() == "host" and value.strip() != "a"):
            shown += f", {name.lower()}:{value}".rstrip()
    if body:
        shown += f", body {body.decode('latin-1')!r}"
    plain = "".join(each if " " <= each <= "~" else f"\\x{ord(each):02x}" for each in shown)
    plain = re.sub(r"127\.0\.0\.1:[0-9]+", "(the backend's)", plain)
    plain = plain.replace("|", "\\x7c").replace("`", "\\x60")
    return plain if len(plain) <= SHOWN_MAX * 2 else plain[:SHOWN_MAX] + "..." + plain[-10:]


def rows_of_page() -> dict[str, dict[str, str]]:
    """Return the expected results as {input: {column: cell}}."""
    rows: dict[str, dict[str, str]] = {}
    for line in PAGE.read_text().splitlines():
        cells = [cell.strip() for cell in line.strip("|").split(" | ")]
        if line.startswith("| ") and len(cells) == 5 and cells[0] in INPUTS:
            assert cells[0] not in rows, f"{cells[0]} is there twice"
            rows[cells[0]] = dict(zip((*COLUMNS, "why"), cells[1:], strict=True))
    return rows


def measure(talks: dict[str, Talk]) -> dict[str, dict[str, str]]:
    """Return each proxy's outcome for every input, testing the proxies concurrently."""

    def ask(name: str) -> dict[str, str]:
        return {key: outcome(*talks[name](data)) for key, data in INPUTS.items()}

    with ThreadPoolExecutor(len(talks)) as pool:
        return dict(zip(talks, pool.map(ask, talks), strict=True))


@pytest.fixture(scope="module")
def measured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, dict[str, str]]]:
    with all_three(tmp_path_factory.mktemp("rivals")) as talks:
        yield measure(talks)


@pytest.mark.parametrize("name", COLUMNS)
@pytest.mark.needs("nginx", "haproxy")
def test_expected_results_match_observed_behaviour(name: str, measured: dict[str, dict[str, str]]) -> None:
    if name not in measured:
        pytest.skip(f"{name} {VERSIONS[name]} is not installed, but {version(name)}")
    rows = rows_of_page()
    wrong = {
        key: (rows.get(key, {}).get(name), found)
        for key, found in measured[name].items()
        # For timing-dependent outcomes, the page lists alternatives joined by "or".
        if f"`{found}`" not in rows.get(key, {}).get(name, "").split(" or ")
    }
    assert not wrong, "\n".join(f"{key}: page {page}, seen `{seen}`" for key, (page, seen) in wrong.items())


def test_every_difference_is_explained() -> None:
    for key, row in rows_of_page().items():
        if len({row[name] for name in COLUMNS}) > 1:
            assert row["why"] != NO_REASON, f"{key}: no reason"
            assert re.search(r"RFC \d+ \d", row["why"]), f"{key}: no section"


def test_every_input_has_a_row() -> None:
    assert rows_of_page().keys() == INPUTS.keys()
