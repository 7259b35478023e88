"""
Follow the guides to blocklists and to the DNS hook with the real tools, under the real systemd unit.

Each machine has its own network, so nothing reaches the internet or the host's firewall.
"""

import os
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness.acme_servers import Pebble
from harness.daemons.daemon import ROOT
from harness.daemons.systemd_machine import (
    Machine,
    cgroups,
    connect,
    install_program,
    install_tested_build,
    machine,
)
from harness.guide_sections import page_section
from harness.waiting import until

pytestmark = [
    pytest.mark.long("needs Debian machines with systemd"),
    pytest.mark.skipif(os.geteuid() != 0 or cgroups() is None, reason="namespaces are for root"),
    pytest.mark.timeout(900),
]

BAN_S_MAX = 60
CONFIG = "/etc/lb/lb.toml"
VISITOR, SCANNERS = "203.0.113.1", ("203.0.113.7", "203.0.113.8")
MEMBER = """\
[instance]
name = "NAME"
workers = 1
[cluster]
address = ":9901"
members = { a = "10.0.0.1:9901", b = "10.0.0.2:9901", c = "10.0.0.3:9901" }
secret = "0123456789abcdef0123456789abcdef"
[site.shop]
host = "*"
tls = false
files = "/srv"
"""
WRITE_DATABASE = """
from mmdb_writer import MMDBWriter
from netaddr import IPSet
writer = MMDBWriter(ip_version=6, ipv4_compatible=True)
writer.insert_network(IPSet(["203.0.113.0/30"]), {"country": {"iso_code": "DE"}})
writer.insert_network(IPSet(["203.0.113.4/30"]), {"country": {"iso_code": "FR"}})
writer.insert_network(IPSet(["198.51.100.0/24"]), {"country_code": "AT"})
writer.insert_network(IPSet(["2001:db8::/32"]), {"country_code": "CH"})
writer.to_db_file("countries.mmdb")
"""
POWERDNS = """\
launch=gsqlite3
gsqlite3-database=/srv/zones.db
local-address=127.0.0.1
api=yes
api-key=SECRET
security-poll-suffix=
"""
START_POWERDNS = """\
python3 -c 'import sqlite3, sys; sqlite3.connect("/srv/zones.db").executescript(sys.stdin.read())' \
  < /usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql
pdnsutil create-zone example.com ns.example.com
pdnsutil add-record example.com ns A 127.0.0.1
pdnsutil add-record example.com @ A 127.0.0.1
pdnsutil add-record example.com www A 127.0.0.1
rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 > /etc/resolv.conf
systemd-run pdns_server
until curl --silent http://127.0.0.1:8081/; do sleep 0.1; done
"""


def code_blocks(heading: str, page: str = "examples/blocklists/README.md") -> list[str]:
    return re.findall(r"```\w+\n(.*?)```", page_section(page, heading), re.DOTALL)


def follow(member: Machine, commands: str) -> None:
    member.run(f"cd {ROOT}/examples/blocklists\n{commands}")


def configure(member: Machine, addition: str) -> None:
    member.put(CONFIG, member.run("cat /etc/lb/base") + addition)
    member.run("lb reload")


def status(member: Machine, client: str, path: str = "/") -> str:
    """Return "000" if there is no response, because a ban aborts the client's requests in flight."""
    command = f"curl -s -o /dev/null -w '%{{http_code}}' --interface {client} http://127.0.0.1{path}"
    return member.run(command, good=False)


def scan_and_expect_a_ban(members: list[Machine], scanner: str) -> None:
    assert {status(each, scanner) for each in members} == {"200"}
    started = time.monotonic()
    for number in range(15):
        status(members[1], scanner, f"/phpmyadmin{number}/index")
    until(lambda: {status(each, scanner) for each in members} == {"403"}, "the ban", BAN_S_MAX)
    print(f"all members refuse the scanner after {time.monotonic() - started:.0f} s")
    assert {status(each, VISITOR) for each in members} == {"200"}


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Machine]]:
    with ExitStack() as stack:
        machines = {name: stack.enter_context(machine(tmp_path_factory.mktemp(name))) for name in "abc"}
        connect(*machines.values())
        for name, each in machines.items():
            install_tested_build(each)
            each.put("/srv/index.html", "shop")
            each.put(
                "/etc/lb/base", MEMBER.replace("NAME", name) + code_blocks("Write a log for the tools")[0]
            )
            each.run(f"ip address add {VISITOR}/24 dev lo; cp /etc/lb/base {CONFIG}; systemctl start lb")
        until(lambda: {status(each, VISITOR) for each in machines.values()} == {"200"}, "the site")
        yield list(machines.values())


def test_crowdsec_bans_a_scanner_on_every_member(members: list[Machine]) -> None:
    acquisition, register, install, config = code_blocks("CrowdSec")
    api, scanner = members[0], SCANNERS[0]
    api.run("sed -i 's/listen_uri: .*/listen_uri: 0.0.0.0:8080/' /etc/crowdsec/config.yaml")
    for name, each in zip("abc", members, strict=True):
        each.put("/etc/crowdsec/acquis.d/lb.yaml", acquisition)
        for line in ["systemctl restart crowdsec"] if each is api else register.splitlines():
            (api if "# on" in line else each).run(line.replace("NAME", name))
        key = api.run(f"cscli bouncers add {name} -o raw").split()[-1]
        follow(each, install.replace("KEY", key))
        configure(each, config)

    scan_and_expect_a_ban(members, scanner)

    api.run("systemctl stop crowdsec")
    assert scanner in api.run("/usr/local/bin/lb-crowdsec || cat /etc/lb/crowdsec.txt")
    api.run(f"systemctl start crowdsec; cscli decisions delete --ip {scanner}")
    until(lambda: {status(each, scanner) for each in members} == {"200"}, "the end of the ban", BAN_S_MAX)
    for each in members:
        each.run("systemctl stop lb-crowdsec.timer crowdsec")


def test_fail2ban_bans_a_scanner_on_every_member(members: list[Machine]) -> None:
    jail, install = code_blocks("fail2ban")
    for each in members:
        configure(each, "")
        each.run(": > /var/log/lb/access.log")
        each.put("/etc/fail2ban/jail.d/lb.conf", f"{jail}[sshd]\nenabled = false\n")
        follow(each, install)
    first = members[0]

    scan_and_expect_a_ban(members, SCANNERS[1])

    first.run(
        "fail2ban-client set nginx-botsearch bantime -1; fail2ban-client set nginx-botsearch banip 192.0.2.1"
    )
    until(lambda: "192.0.2.1" in first.run("lb client list"), "a block for the permanent ban")
    for each in members:
        each.run("systemctl stop fail2ban")
    assert status(first, SCANNERS[1]) == "403"


def test_a_public_list_survives_a_failed_download(members: list[Machine]) -> None:
    download, config = code_blocks("A public list")
    member, download = members[0], re.sub(r"https://\S+", "http://10.0.0.2/list.txt", download)
    members[1].put("/srv/list.txt", f"# Level 1\n10.0.0.0/8\n{SCANNERS[0]}\n")
    follow(member, download)
    with pytest.raises(AssertionError, match="404"):
        follow(member, download.replace("list.txt", "gone.txt"))

    configure(member, config)

    assert [status(member, each) for each in (SCANNERS[0], VISITOR, "10.0.0.1")] == ["403", "200", "200"]


def test_countries_are_exported_from_both_layouts(members: list[Machine]) -> None:
    export, config = code_blocks("Countries")
    member, activate = members[0], f"PATH={ROOT}/out/maxminddb-3.3.0/bin:$PATH\n"
    follow(member, f"{activate}python -c '{WRITE_DATABASE}'\n{export}")
    with pytest.raises(AssertionError, match="no network in UK"):
        follow(member, activate + export.replace("DE", "UK"))

    configure(member, config.splitlines()[-1].replace("plugins =", "[plugins]\nuse ="))

    assert [status(member, each) for each in (SCANNERS[0], VISITOR)] == ["403", "200"]
    assert "countries.txt: 3 entries" in member.run("lb status")


def test_lexicon_obtains_a_wildcard_certificate(tmp_path: Path) -> None:
    install, credentials, provider = code_blocks("Other DNS providers", "docs/guides/tls.md")
    ca = Pebble(tmp_path, "127.0.0.1:53")
    (tmp_path / "machine").mkdir()
    with machine(tmp_path / "machine") as host:
        install_tested_build(host)
        install_program(
            host, "lexicon", "lexicon._private.cli", ROOT.glob("out/lexicon-3.25.2/lib/*/site-packages")
        )
        host.put("/etc/powerdns/pdns.conf", POWERDNS)
        host.run(START_POWERDNS)
        host.run(f"cp {ca.ca} /etc/lb/; systemd-run --working-directory {ca.folder} {' '.join(ca.command())}")
        host.run("\n".join([f"cd {ROOT}", *(each for each in install.splitlines() if "/opt/" not in each)]))
        host.put("/etc/lb/lexicon.yml", credentials)
        site = code_blocks("Cloudflare", "docs/guides/tls.md")[0].partition("[acme_dns]")[0]
        host.put(CONFIG, site + provider + ca.section.replace(str(ca.ca), "ca.pem"))

        host.run("systemctl start lb")

        def is_issued(name: str) -> bool:
            return "CN=Pebble" in host.run(f"sleep 1; curl --insecure --verbose https://{name}/", good=False)

        until(
            lambda: is_issued("example.com") and is_issued("www.example.com"),
            lambda: host.run("journalctl -u lb"),
            240,
        )
        assert "TXT" not in host.run("pdnsutil list-zone example.com")

        hook = "/usr/local/bin/dns-hook {} _acme-challenge.example.com. {}"
        for arguments in (("present", "-first"), ("present", "-second"), ("cleanup", "-first")):
            host.run(hook.format(*arguments))
        assert re.findall(r"(\d+)\sIN\sTXT\s(.*)", host.run("pdnsutil list-zone example.com")) == [
            ("60", '"-second"')
        ]
