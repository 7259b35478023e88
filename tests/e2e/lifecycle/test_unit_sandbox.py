"""The sandbox of the real systemd unit allows what a worker needs to serve remembered files."""

import os
import re
from pathlib import Path

import pytest

from harness.daemons.systemd_machine import Machine, cgroups, install_tested_build, machine
from harness.waiting import until

pytestmark = [
    pytest.mark.long("needs a Debian machine with systemd"),
    pytest.mark.skipif(os.geteuid() != 0 or cgroups() is None, reason="namespaces are for root"),
    pytest.mark.timeout(600),
]

FILES = 600  # Together, they exceed `MEMORY_BYTES_MAX`.
FEW = 200  # These fit.
CONFIG = """\
[instance]
workers = 1
[admin]
address = "127.0.0.1:9900"
[site.shop]
host = "*"
tls = false
files = "/srv"
"""
# The machine's own root is an overlayfs, on which no file is remembered.
CREATE_FILES = f"""
mount -t tmpfs files /srv
for number in $(seq {FILES}); do head -c 60000 /dev/urandom >/srv/$number.jpg; done
chmod -R a+rX /srv
"""


def lookups_after_requests(host: Machine, count: int) -> dict[str, float]:
    """Request so many files, compare the bodies, and return the counts of lookups by their source."""
    host.run(f"curl -fsS 'http://127.0.0.1/[1-{count}].jpg' | cmp - <(cat $(seq -f /srv/%g.jpg {count}))")
    metrics = host.run("curl -fsS http://127.0.0.1:9900/metrics")
    found = re.findall(r'^lb_file_lookups_total\{.*source="(\w+)".*\} (\S+)', metrics, re.MULTILINE)
    return {source: float(count) for source, count in found}


def test_remembered_files_need_no_thread_under_the_unit(tmp_path: Path) -> None:
    with machine(tmp_path) as host:
        install_tested_build(host)
        host.put("/etc/lb/lb.toml", CONFIG)
        host.run(f"{CREATE_FILES}\nsystemctl start lb")

        until(lambda: lookups_after_requests(host, FILES).get("page_cache"), "reads from the page cache")

        # With a sandbox that denies openat2, the files are still served, and kept in memory instead.
        host.put("/etc/systemd/system/lb.service.d/strict.conf", "[Service]\nRestrictSUIDSGID=yes\n")
        host.run("systemctl daemon-reload; systemctl kill -s KILL lb; systemctl restart lb")
        until(lambda: lookups_after_requests(host, FEW).get("memory", 0) >= 2 * FEW, "files in memory")
        assert not lookups_after_requests(host, FEW)["page_cache"]
