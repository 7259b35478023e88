"""A log file for each site: no line is lost or misplaced, and few files are open."""

import json
import os

import pytest

from lb.model import AccessLog
from lb.proxy.records.access_log import AccessLogWriter
from lb.proxy.records.site_logs import CLOSE_INTERVAL_S, OPEN_FILES_MAX
from proxy.test_access_log import dropped
from proxy.test_access_log import meters as meters  # noqa: PLC0414  # A fixture.
from telemetry.records import record


@pytest.fixture
def log(tmp_path, meters):
    settings = AccessLog(str(tmp_path / "main"), site_output=str(tmp_path / "{site}.log"))
    writer = AccessLogWriter(settings, "a", 1, meters)
    yield writer
    writer.close()


def write(log, *sites):
    for site in sites:
        log.append(record(site_name=site, target=b"/?access_token=hush"))
    log.flush()


def sites_in(file):
    return [json.loads(line).get("site") or "" for line in file.read_text().splitlines()]


def open_logs(directory):
    links = (os.path.realpath(f"/proc/self/fd/{each}") for each in os.listdir("/proc/self/fd"))
    return [each for each in links if each.startswith(str(directory)) and ".log" in each]


def test_more_sites_than_open_files(log, tmp_path):
    names = [f"s{number}" for number in range(OPEN_FILES_MAX + 6)]
    write(log, *names, "")
    write(log, *names)
    assert len(open_logs(tmp_path)) == OPEN_FILES_MAX
    assert all(sites_in(tmp_path / f"{name}.log") == [name, name] for name in names)
    assert sites_in(tmp_path / "main") == [""]
    assert "hush" not in (tmp_path / "s1.log").read_text()


def test_rotation_and_idle_files(log, tmp_path):
    write(log, "shop")
    (tmp_path / "shop.log").rename(tmp_path / "shop.log.1")
    log.reopen()
    write(log, "shop")
    assert sites_in(tmp_path / "shop.log") == sites_in(tmp_path / "shop.log.1") == ["shop"]
    log.tick(CLOSE_INTERVAL_S)
    assert open_logs(tmp_path) == [], "the site may have been removed"


def test_unwritable_file_loses_only_its_own_lines(log, tmp_path, meters, caplog):
    (tmp_path / "broken.log").mkdir()
    write(log, "broken", "shop", "broken")
    log.tick(1.0)
    assert (dropped(meters), sites_in(tmp_path / "shop.log")) == (2, ["shop"])
    assert "broken.log: Is a directory" in caplog.text
