"""Runtime host names on three members: a restore of the maximum number, and a wiped member."""

import contextlib
import json
from hashlib import sha256
from pathlib import Path

import pytest
from click.testing import CliRunner

from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import TOKEN, until
from harness.store_servers import Etcd
from lb.cli.root import lb
from lb.model import HOSTS_MAX
from lb.registry.hosts import Host, HostTable

CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"

[site.shop]
runtime_hosts.allow = "*"
tls = false
respond.status = 204
"""


def run(member: Instance, *words: str) -> None:
    address = f"http://127.0.0.1:{member.admin_port}"
    result = CliRunner().invoke(lb, [*words, "--admin", address], env={"LB_TOKEN": TOKEN})
    assert result.exit_code == 0, result.output


def serves(member: Instance, name: str) -> bool:
    return member.ask(fields={"Host": name}).status == 204


@pytest.mark.parametrize(
    "store", ["members", pytest.param("etcd", marks=pytest.mark.long("only varies the store"))]
)
def test_largest_backup_reaches_all_members_and_a_wiped_one(tmp_path: Path, store: str) -> None:
    cluster, file = Cluster(tmp_path, CONFIG, token=TOKEN), tmp_path / "backup.json"
    # These names compress too badly to fit in one of etcd's values.
    names = [f"{sha256(b'%d' % each).hexdigest()[:32]}.example.org" for each in range(HOSTS_MAX)]

    def has_all_names(member: Instance) -> bool:
        total = member.admin("/v1/hosts?limit=1").json()["total"]
        return total == HOSTS_MAX and all(serves(member, name) for name in names[::5_000])

    with contextlib.ExitStack() as stack:
        if store == "etcd":
            server = Etcd(tmp_path)
            stack.callback(server.kill)
            server.start()
            for each in cluster:
                each.configure(CONFIG, {}, more=f'store = "{server.url}"')
        stack.callback(cluster.end)
        for each in cluster:
            each.launch()
        cluster.wait_on_all(lambda each: len(each.cluster_view()["members"]) == 3, "three members")
        writer, wiped = cluster.followers()
        run(writer, "host", "add", "shop", "old.example.org")
        cluster.wait_on_all(lambda each: serves(each, "old.example.org"), "the added name")
        run(writer, "backup", str(file))
        hosts = HostTable().with_edits(dict.fromkeys(names, Host("shop", "saas", 1)))
        file.write_text(json.dumps(json.loads(file.read_text()) | {"hosts": hosts.to_dict()}))

        run(writer, "restore", str(file), "--yes")

        cluster.wait_on_all(has_all_names, "the restored names")
        assert not serves(writer, "old.example.org")
        wiped.stop()
        wiped.wipe()
        wiped.start()
        until(lambda: has_all_names(wiped), cluster.log)
        assert wiped.admin("/v1/cluster/backup").json()["hosts"] == hosts.to_dict()
