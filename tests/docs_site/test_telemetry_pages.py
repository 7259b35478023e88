"""The metrics and access log references are current, and describe every value that the code has."""

import re
from pathlib import Path
from typing import get_args

from lb.balance.retry import Failure
from lb.http.local_reply import PROXY_ERRORS
from lb.telemetry.access_log_format import FIELD_DESCRIPTIONS, FIELDS, TEMPLATE_FIELDS
from lb.telemetry.request_record import CACHE_DESCRIPTIONS, OUTCOME_DESCRIPTIONS, CacheResult
from reference import access_log, alarms, metrics

PROXY = Path(__file__).parents[2] / "lb/proxy"
# These have a Proxy-Status translation, but no request ends with them.
UNUSED_OUTCOMES = {"backend_dns", "loop"}


def found_in(directory: Path, pattern: str) -> set[str]:
    sources = (path.read_text() for path in directory.rglob("*.py"))
    return {value for source in sources for value in re.findall(pattern, source)}


def test_metrics_page_is_current() -> None:
    assert metrics.PAGE.read_text() == metrics.page(), "run `make docs`"


def test_alarms_page_is_current() -> None:
    assert alarms.PAGE.read_text() == alarms.page(), "run `make docs`"


def test_access_log_page_is_current() -> None:
    assert access_log.PAGE.read_text() == access_log.page(), "run `make docs`"


def test_every_access_log_field_has_a_description() -> None:
    assert set(FIELD_DESCRIPTIONS) == {*FIELDS, *TEMPLATE_FIELDS}


def test_every_outcome_has_a_description() -> None:
    names = r"_finish|\.cut|cut_relays|leave_endpoint|client_stalled|client_lost"
    calls = rf'(?:Reply\(\s*[\w.]+,|(?:{names})\()\s*"(\w+)"'
    outcomes = found_in(PROXY, calls) | {failure.value for failure in Failure}

    assert set(OUTCOME_DESCRIPTIONS) == outcomes | (PROXY_ERRORS.keys() - UNUSED_OUTCOMES)


def test_every_cache_result_has_a_description() -> None:
    assert set(CACHE_DESCRIPTIONS) == set(get_args(CacheResult))
