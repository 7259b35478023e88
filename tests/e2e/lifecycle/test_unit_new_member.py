"""Under the real systemd unit, a new member that waits for the rollout stays up, and can be reloaded."""

import os
from pathlib import Path

import pytest

from harness.daemons.systemd_machine import cgroups, install_tested_build, machine
from harness.waiting import until

pytestmark = [
    pytest.mark.long("needs a Debian machine with systemd"),
    pytest.mark.skipif(os.geteuid() != 0 or cgroups() is None, reason="namespaces are for root"),
    pytest.mark.timeout(600),
]

LOCAL = """\
[instance]
name = "{name}"
workers = 1
{data_dir}
[admin]
address = "127.0.0.1:990{number}"
[cluster]
address = "127.0.0.1:700{number}"
secret = "a-secret-of-the-tests-0123456789"
{joining}
"""
SHARED = """\
[listener.web]
address = "127.0.0.1:${PORT}"
[route.all]
respond.status = 204
"""
FIRST = LOCAL.format(
    name="a", number=1, data_dir='data_dir = "/srv/a/data"', joining='members = { a = "127.0.0.1:7001" }'
)
NEW = LOCAL.format(name="b", number=2, data_dir="", joining='join = "127.0.0.1:7001"\nrole = "learner"')


def test_a_waiting_member_is_started_but_not_ready_until_a_reload(tmp_path: Path) -> None:
    with machine(tmp_path) as host:

        def status(place: str) -> str:
            return host.run(f"curl -so /dev/null -w '%{{http_code}}' 127.0.0.1:{place}", good=False)

        install_tested_build(host)
        host.put("/srv/a/lb.toml", FIRST + SHARED)
        host.put("/srv/a/users", f"ann:$2y$05${'a' * 53}\n")
        host.put("/srv/new.toml", SHARED + 'plugins = { use = "basic_auth", file = "users" }\n')
        host.run("systemd-run -E PORT=8001 /usr/bin/lb run -c /srv/a/lb.toml")
        until(lambda: status("9901/readyz") == "200", "the first member")
        host.run("PORT=8001 lb rollout apply -c /srv/a/lb.toml /srv/new.toml")
        host.put("/etc/lb/lb.toml", NEW + SHARED)
        host.put("/etc/systemd/system/lb.service.d/port.conf", "[Service]\nEnvironment=PORT=8002\n")

        host.run("systemctl daemon-reload; systemctl start lb")

        until(lambda: "cannot apply rollout" in host.run("journalctl -u lb"), "the failure")
        assert (status("8002"), status("9902/readyz")) == ("503", "503")
        host.run("install -m 640 -g lb /srv/a/users /etc/lb/; systemctl reload lb")
        assert status("8002") == "401"
        until(lambda: status("9902/readyz") == "200", "its readiness")
        assert host.run("systemctl show -P NRestarts lb").strip() == "0"
