"""Running instances obtain the certificates of runtime host names from a real ACME CA."""

import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from secrets import token_hex

import pytest

from e2e.conftest import Make, MakeGroup
from e2e.guides.test_documented_commands import command_lines
from e2e.tls.test_acme import Web, serves, shown
from harness.daemons.cluster import Instance
from harness.daemons.daemon import Backend, Daemon, until
from harness.daemons.programs import lb
from harness.guide_sections import guide_section
from harness.store_servers import Etcd
from lb.certificates.order.order_process import ORDERS_MAX
from lb.model import HOSTS_MAX
from lb.registry.host_commands import HOSTS_PER_COMMAND_MAX
from lb.support.host_shards import certificate_path

ISSUED = "Issued certificate"
BULK_TIMEOUT_S = 300.0  # For work on hundreds of certificates, or on the largest number of names.


@pytest.fixture
def web(tmp_path: Path) -> Iterator[Web]:
    made = Web(tmp_path, customers_only=False)
    with made.dns, made.authority.running():
        yield made


def site_config(web: Web, backend: Backend, address: str = "127.0.0.1") -> str:
    """Return a config whose only certificates are those of runtime names. `address` receives challenges."""
    return (
        f'{web.authority.section}[listener]\nhttp.address = "{address}:{web.port}"\n'
        'https = { address = "127.0.0.1:{port}", tls = true }\n'
        f'[site.customers]\nruntime_hosts.allow = "*"\nbackends = "{backend.address}"\n'
    )


def file_of(instance: Daemon, name: str) -> Path:
    return Path(certificate_path(str(instance.data_dir / "acme"), name))


def test_added_name_is_served_over_https(web: Web, daemon: Make, backends: list[Backend]) -> None:
    name, root = "shop.example.org", web.authority.root()
    web.lead(name)
    one = daemon(site_config(web, backends[0]), workers=1, node=f'resolver = "{web.dns.address}"').start()

    added = lb(one, "host", "add", "customers", name, "--wait", "1m")
    assert added.status == 0, f"{added}\n{one.log()}"
    first = shown(one, name, root)
    assert first["subjectAltName"] == (("DNS", name),)
    assert web.authority.count_log_lines(ISSUED) == 1
    with pytest.raises(ssl.SSLError, match="alert"):
        shown(one, "other.example.org", root)

    file_of(one, name).write_text("damaged")
    assert shown(one, name, root) == first, "the worker keeps the certificate that it has loaded"
    until(lambda: serves(one, name, root) != first, one.log)
    assert web.authority.count_log_lines(ISSUED) == 2

    assert lb(one, "host", "remove", "customers", name).status == 0
    with pytest.raises(ssl.SSLError, match="alert"):
        shown(one, name, root)


def test_restore_onto_a_new_machine_needs_no_orders(
    web: Web, daemon: Make, backends: list[Backend], tmp_path: Path
) -> None:
    """DNS still points to the old machine, so the new one cannot obtain certificates."""
    added, configured = "shop.example.org", "www.example.org"
    root, file = web.authority.root(), str(tmp_path / "backup.json")
    web.lead(added)
    web.lead(configured)

    def start(name: str, address: str) -> Daemon:
        config = site_config(web, backends[0], address)
        config += f'[site.www]\nhost = "{configured}"\nbackends = "127.0.0.1:9"\n'
        return daemon(config, name, workers=1, node=f'resolver = "{web.dns.address}"').start()

    old = start("old", "127.0.0.1")
    assert lb(old, "host", "add", "customers", added, "--wait", "1m").status == 0
    certificates = [serves(old, name, root) for name in (added, configured)]
    assert "certificates in the backup: 2" in lb(old, "backup", file, local=True).err
    old.end()

    new = start("new", "127.0.0.2")
    assert "certificates restored: 2" in lb(new, "restore", file, "--yes", local=True).err

    assert [serves(new, name, root) for name in (added, configured)] == certificates
    assert web.authority.count_log_lines(ISSUED) == 2


@pytest.mark.heavy
def test_guide_works_as_written(web: Web, daemon: Make, backends: list[Backend], tmp_path: Path) -> None:
    """Only the addresses and the CA differ from the guide. `www.example.net` points elsewhere at first."""
    page, root = guide_section("tls", "Serve your customers' domains"), web.authority.root()
    for name in ("edge.example.com", "shop.example.org", "store.example.net"):
        web.lead(name)
    web.lead("www.example.net", "127.0.0.9")
    site, admin = re.findall(r"```toml\n(.*?)```", page, re.DOTALL)
    config = admin.removeprefix("[admin]\n")
    config += re.sub(r"backends = .*", f'backends = "{backends[0].address}"', site)
    config += site_config(web, backends[0]).partition("[site.")[0]
    one = daemon(config, node=f'resolver = "{web.dns.address}"')
    (tmp_path / "root.pem").write_text(root)
    (tmp_path / ".curlrc").write_text(
        f'cacert = "{tmp_path}/root.pem"\nconnect-to = ":443:127.0.0.1:{one.port}"\nnoproxy = "*"\n'
    )

    def run(line: str) -> str:
        line = line.replace("127.0.0.1:9900", f"127.0.0.1:{one.admin_port}")
        command = ["sh", "-c", f'lb() {{ {sys.executable} -m lb.cli "$@"; }}; {line}']
        environ = {"CURL_HOME": str(tmp_path), "LB_CONFIG": str(one.path)}
        done = subprocess.run(
            command, cwd=one.directory, env=os.environ | environ, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout

    one.token = token_hex(32)
    (one.directory / "shop.token").write_text(one.token)
    one.start()
    for line in command_lines(page):
        if line.startswith("lb host list"):
            until(lambda: one.admin("/v1/hosts/www.example.net").json()["state"] == "waiting-for-dns")
            assert "resolves to 127.0.0.9; point it to edge.example.com" in run(line)
        if line.startswith("lb host retry"):
            assert web.authority.count_log_lines(ISSUED) == 1
            web.lead("www.example.net")
        run(line)

    assert run("curl --fail https://shop.example.org/") == "a"
    serves(one, "www.example.net", root)
    assert "store.example.net" not in run("lb host list")


# --- Clusters ---


def address_of(instance: Instance) -> str:
    """Return the address at which a member receives the CA's challenges."""
    return f"127.0.0.{'abc'.index(instance.name) + 1}"


def add_names(instance: Daemon, names: Sequence[str]) -> None:
    for start in range(0, len(names), HOSTS_PER_COMMAND_MAX):
        body = {"add": names[start : start + HOSTS_PER_COMMAND_MAX]}
        response = instance.admin("/v1/sites/customers/hosts", "PATCH", body=body)
        assert response.status in (200, 201), response.text


def add_customers(web: Web, label: str, count: int, members: Sequence[Instance]) -> list[str]:
    """Add names whose DNS records point to each of `members` in turn, and return them."""
    names = [f"{label}{number}.example.org" for number in range(count)]
    for number, name in enumerate(names):
        web.lead(name, address_of(members[number % len(members)]))
    add_names(members[0], names)
    return names


def ready_count(instance: Daemon) -> int:
    return int(instance.admin("/v1/hosts?state=ready&limit=1").json()["total"])


def assert_same_certificates(members: Sequence[Instance], names: Sequence[str], root: str) -> None:
    """Wait until exactly these names are ready, and check that the members present the same certificates."""
    until(lambda: all(ready_count(each) == len(names) for each in members), members[0].log, BULK_TIMEOUT_S)
    for name in names:
        assert len({serves(each, name, root)["serialNumber"] for each in members}) == 1, name


@pytest.mark.timeout(3 * BULK_TIMEOUT_S)
def test_cluster_orders_each_name_once(web: Web, group: MakeGroup, backends: list[Backend]) -> None:
    """The leader is killed while it orders the second batch. It then returns with an empty disk."""
    three, ca, root = group("", node=f'resolver = "{web.dns.address}"'), web.authority, web.authority.root()
    for each in three:
        each.configure(site_config(web, backends[0], address_of(each)), three.members)
    three.start()

    names = add_customers(web, "first", 20, list(three))
    assert_same_certificates(list(three), names, root)
    assert ca.count_log_lines(ISSUED) == 20

    leader, survivors = three.leader(), three.followers()
    names += add_customers(web, "second", 80, survivors)
    until(lambda: ca.count_log_lines(ISSUED) >= 35, three.log, BULK_TIMEOUT_S)
    leader.send_all(signal.SIGKILL)
    leader.wait()
    assert ca.count_log_lines(ISSUED) < 100, "the leader was killed while it had work"
    assert_same_certificates(survivors, names, root)
    issued = ca.count_log_lines(ISSUED)
    assert 100 <= issued <= 100 + ORDERS_MAX

    leader.wipe()
    three.restore_all()
    assert_same_certificates(list(three), names, root)
    assert ca.count_log_lines(ISSUED) == issued


def test_members_of_an_external_store_share_orders(
    web: Web, group: MakeGroup, backends: list[Backend], tmp_path: Path
) -> None:
    store, root = Etcd(tmp_path), web.authority.root()
    a, b = pair = list(group("", "ab", node=f'resolver = "{web.dns.address}"'))
    with store.running():
        for each in pair:
            each.configure(site_config(web, backends[0], address_of(each)), {}, more=f'store = "{store.url}"')
            each.start()
        until(lambda: all(len(each.cluster_view()["members"]) == 2 for each in pair), a.log)
        names = add_customers(web, "shop", 20, pair)
        assert_same_certificates(pair, names, root)

        b.stop()
        shutil.rmtree(b.data_dir / "acme")
        b.start()
        assert_same_certificates(pair, names, root)
    assert web.authority.count_log_lines(ISSUED) == len(names)


def snapshots_of(instance: Instance) -> set[str]:
    return {path.name for path in instance.data_dir.glob("raft/snap-*") if not path.suffix}


@pytest.mark.heavy
@pytest.mark.timeout(3 * BULK_TIMEOUT_S)
def test_largest_number_of_names_survives_a_restart_and_a_snapshot_transfer(
    group: MakeGroup, backends: list[Backend]
) -> None:
    three = group(
        '[listener.web]\naddress = "127.0.0.1:{port}"\n'
        f'[site.customers]\nruntime_hosts.allow = "*"\ntls = false\nbackends = "{backends[0].address}"\n'
    ).start()
    # The log is compressed, so only long random names fill it quickly.
    filler = [".".join(token_hex(30) for _ in range(4)) + ".org" for _ in range(HOSTS_PER_COMMAND_MAX)]
    names = [f"shop{number}.example.org" for number in range(HOSTS_MAX - len(filler))] + filler

    def assert_all_routed(instance: Instance) -> None:
        until(lambda: ready_count(instance) == HOSTS_MAX, three.log, BULK_TIMEOUT_S)
        for name in (*names[::5_000], names[-1]):
            until(lambda name=name: instance.ask(fields={"Host": name}).text == "a", name)  # type: ignore[misc]

    leader, (wiped, restarted) = three.leader(), three.followers()
    wiped.stop()
    wiped.wipe()
    add_names(leader, names)
    earlier = snapshots_of(leader)

    def has_complete_snapshot() -> bool:
        add_names(leader, filler)
        return len(snapshots_of(leader) - earlier) >= 2  # The first may have begun before the last name.

    until(has_complete_snapshot, three.log, BULK_TIMEOUT_S)
    three.restore_all()
    assert_all_routed(wiped)
    assert snapshots_of(wiped) & snapshots_of(three.leader())

    restarted.stop()
    restarted.start()
    assert_all_routed(restarted)
