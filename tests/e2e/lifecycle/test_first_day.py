"""A new user's first day with the Debian package, on three machines with a real systemd."""

import os
import re
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness.daemons.daemon import ROOT
from harness.daemons.systemd_machine import Machine, build_debian_package, cgroups, connect, machine
from harness.tested_build import SCRIPT_PYTHON

pytestmark = [
    pytest.mark.long("needs Debian machines with systemd"),
    pytest.mark.skipif(os.geteuid() != 0 or cgroups() is None, reason="namespaces are for root"),
    pytest.mark.timeout(1800),
]

CONFIG = "/etc/lb/lb.toml"
SHOP = """\
[access_log]
output = "/var/log/lb/access.log"
[site.shop]
host = "shop.localhost"
backends = "${SHOP_BACKEND}"
plugins = { use = "basic_auth", file = "shop.htpasswd" }
"""
BLOG = """\
[site.blog]
host = "blog.localhost"
files = "/var/www/blog"
backends = "unix:/run/php/php-fpm.sock"
protocol = "fastcgi"
"""
CLUSTER = """\
[instance]
name = "NAME"
workers = 1
[cluster]
address = ":9901"
members = { a = "10.0.0.1:9901", b = "10.0.0.2:9901", c = "10.0.0.3:9901" }
secret_file = "cluster.secret"
"""
START_APPLICATION = """\
mkdir -p /srv/shop; printf shop > /srv/shop/index.html
systemd-run python3 -m http.server 9001 --directory /srv/shop
until curl --silent http://127.0.0.1:9001/; do sleep 0.1; done
"""
START_PHP = """\
mkdir -p /var/www/blog; echo '<?php echo 6 * 7;' > /var/www/blog/index.php
systemctl start "$(basename /lib/systemd/system/php*-fpm.service)"
"""
CURL = "curl --silent --insecure --fail"
ASK_SHOP = f"{CURL} --user alice:secret https://shop.localhost/"
ASK_BLOG = f"{CURL} https://blog.localhost/"
PID = "systemctl show --property MainPID --value lb"
UPGRADE = "apt-get update && apt-get install -y accord-lb"
# Publishes each package in its own repository, as successive releases do.
BUILD_REPOSITORIES = """
import sys, apt_repository
from pathlib import Path
key, site, *packages = map(Path, sys.argv[1:])
for number, package in enumerate(packages, 1):
    apt_repository.build_repository([package], key.read_text(), site / str(number))
"""
# Turns the package $1 into three releases, of which the second cannot start. Also creates a signing key.
PREPARE = r"""
dpkg-deb --raw-extract "$1" tree
lb=$(echo tree/usr/lib/accord-lb/lib/*/site-packages/lb)
rm "$lb"/cli/instance/__pycache__/run.*; cp "$lb/cli/instance/run.py" .
for number in 1 2 3; do
  sed -i -E "s/^(Version: ).*(\+deb.*)/\1$number\2/" tree/DEBIAN/control
  sed -i -E "s/^(Maintainer:).*/\1 A <a@example.com>/" tree/DEBIAN/control
  { cat run.py; [ $number = 2 ] && echo "a syntax error" || echo "# $number"; } > "$lb/cli/instance/run.py"
  dpkg-deb --root-owner-group -Znone --build tree $number.deb
done
export GNUPGHOME=$(mktemp -d)
gpg --batch --passphrase "" --quick-generate-key test ed25519 sign never
gpg --armor --export-secret-keys > key
gpgconf --kill gpg-agent; rm -r "$GNUPGHOME" tree
"""


def build_repositories(work: Path) -> Path:
    """Return a directory with the repository after each release, in `1`, `2` and `3`."""
    package = build_debian_package(work)
    subprocess.run(["bash", "-ec", PREPARE, "prepare", package], cwd=work, check=True, timeout=600)
    arguments = [str(work / name) for name in ("key", "site", "1.deb", "2.deb", "3.deb")]
    command = [*SCRIPT_PYTHON, "-c", BUILD_REPOSITORIES, *arguments]
    subprocess.run(command, cwd=ROOT / "packaging", check=True, timeout=600)
    return work / "site"


def install(debian: Machine, repositories: Path) -> None:
    """Install the package with the documented commands, from a web server on the machine's loopback."""
    [commands] = re.findall(r"```bash\n(curl [^`]+)", (ROOT / "packaging/README.md").read_text())
    debian.run(
        "rm -f /etc/apt/sources.list /etc/apt/sources.list.d/* /usr/sbin/policy-rc.d\n"
        "rm -f /var/lib/man-db/auto-update\n"  # Indexing the man pages takes long.
        "echo 'Acquire::http::Proxy::127.0.0.1 \"DIRECT\";' > /etc/apt/apt.conf.d/99direct\n"
        f"mkdir -p /srv/site; ln -s {repositories}/1 /srv/site/apt\n"
        "systemd-run python3 -m http.server 8000 --bind 127.0.0.1 --directory /srv/site\n"
        "until curl --silent http://127.0.0.1:8000/; do sleep 0.1; done"
    )
    assert "systemctl enable --now lb" in debian.run(f"SITE=http://127.0.0.1:8000\n{commands}")


def follow_advice(debian: Machine, cause: str) -> None:
    """Check that `lb check` names `cause`, and run the command that it suggests."""
    output = debian.run("lb check", good=False)
    assert cause in output
    debian.run(re.findall(r"`((?:chgrp|cp|usermod) [^`]+)`", output)[0])


def serve_site_with_password(debian: Machine) -> None:
    debian.run(START_APPLICATION)
    debian.put(CONFIG, SHOP)
    debian.run('umask 077; echo "alice:$(echo secret | lb hash-password)" > /etc/lb/shop.htpasswd')
    assert "set it in /etc/default/lb" in debian.run("! SHOP_BACKEND=127.0.0.1:9001 lb check")
    debian.put("/etc/default/lb", "SHOP_BACKEND=10.0.0.1:9001\n")
    follow_advice(debian, "shop.htpasswd: permission denied")
    assert "warning" not in debian.run("lb check")
    debian.run("systemctl enable --now lb; lb status --wait 60s")
    assert debian.run(ASK_SHOP) == "shop"
    assert debian.run("curl -sk -o /dev/null -w '%{http_code}' https://shop.localhost/") == "401"
    assert debian.run(f"ps -o user= -p $({PID})") == "lb\n"


def compare_check_with_reload(debian: Machine) -> None:
    """The real sandbox has the effects that `lb check` predicts."""
    debian.run("cp /etc/lb/shop.htpasswd /var/tmp/ops.token; cp /var/tmp/ops.token /home/ops.token")
    token = '[[admin.tokens]]\nname = "ops"\nrole = "read"\ntoken_file = "{}/ops.token"\n'
    for config, cause in (
        (SHOP + token.format("/home"), "ProtectHome"),
        (SHOP + token.format("/var/tmp"), "PrivateTmp"),
        (SHOP.replace("/var/log/lb/", "/var/log/"), "ProtectSystem"),
        (SHOP.replace("SHOP_BACKEND", "NEW_BACKEND"), "restart"),
    ):
        debian.put(CONFIG, config)
        assert cause in debian.run("! lb check")
        assert cause in debian.run("lb reload --dry-run", good=False)
    debian.put(CONFIG, SHOP)
    assert "cannot tell" in debian.run("! setpriv --reuid nobody --regid nogroup --clear-groups lb check")


def serve_php(debian: Machine) -> None:
    debian.run(START_PHP)
    debian.put(CONFIG, SHOP + BLOG)
    debian.run(f"lb reload; ! {ASK_BLOG}")
    debian.run("until journalctl -u lb | grep 'usermod -aG www-data lb'; do sleep 0.1; done")
    follow_advice(debian, "cannot open the backend /run/php/php-fpm.sock")
    debian.run("systemctl restart lb; lb status --wait 60s")
    assert debian.run(ASK_BLOG) == "42"


def form_cluster(machines: dict[str, Machine]) -> None:
    first = machines["a"]
    secret, users = first.run("openssl rand -hex 32"), first.run("cat /etc/lb/shop.htpasswd")
    for name, debian in machines.items():
        debian.put(CONFIG, SHOP + BLOG + CLUSTER.replace("NAME", name))
        debian.put("/etc/default/lb", "SHOP_BACKEND=10.0.0.1:9001\n")
        debian.put("/etc/lb/shop.htpasswd", users)
        debian.put("/etc/lb/cluster.secret", secret)
        debian.run("chmod 600 /etc/lb/cluster.secret")
        follow_advice(debian, "cluster.secret: permission denied")
        debian.run("lb check; systemctl enable lb; systemctl restart lb; lb status --wait 120s")
    machines["b"].run("lb backend set shop 10.0.0.1:9001 --weight 7 --wait 60s")
    for debian in machines.values():
        debian.run("lb backend list shop -o json | grep -E '\"weight\": ?7'")
        assert debian.run(ASK_SHOP) == "shop"


def publish(debian: Machine, repository: Path) -> None:
    # The repositories may have the same modification time, so that apt would keep its lists.
    debian.run(f"ln -sfn {repository} /srv/site/apt; rm -rf /var/lib/apt/lists/127*")


def refuse_upgrade(debian: Machine) -> None:
    output = debian.run(f"! ({UPGRADE})")
    assert "SyntaxError" in output
    assert "has not switched to it" in output
    assert "the last upgrade failed" in debian.run("! lb status")
    assert debian.run(ASK_SHOP) == "shop"


def upgrade(debian: Machine) -> str:
    """Upgrade while a client sends requests, none of which may fail. Return the output of apt."""
    before = debian.run(PID)
    client = f"until test -e /done; do {ASK_SHOP} >/dev/null || exit 1; sleep 0.1; done"
    output = debian.run(f"({client}) & trap 'touch /done' EXIT; {UPGRADE}; touch /done; wait $!")
    assert "upgraded: process" in output
    assert debian.run(PID) != before
    debian.run("lb status --wait 60s")
    return output


def restart_during_request(debian: Machine) -> None:
    """A restart is still graceful after an upgrade, although systemd has not started the main process."""
    debian.put("/var/www/blog/slow.php", "<?php touch('/var/www/blog/seen/it'); sleep(2); echo 'finished';")
    output = debian.run(
        f"install -d -o www-data /var/www/blog/seen; {ASK_BLOG}slow.php &\n"
        "until test -e /var/www/blog/seen/it; do sleep 0.1; done; systemctl restart lb; wait $!"
    )
    assert output == "finished"
    debian.run("lb status --wait 60s")


def crash_during_download(debian: Machine) -> None:
    """The service restarts if the new supervisor dies while the old one is still its parent."""
    debian.run(
        f"truncate -s 1G /var/www/blog/big.bin; systemd-run {ASK_BLOG}big.bin --limit-rate 100k -o /run/big\n"
        f"until test -s /run/big; do sleep 0.1; done; lb upgrade; kill -KILL $({PID})\n"
        "until systemctl show --property NRestarts lb | grep =1; do sleep 0.1; done; lb status --wait 60s"
    )
    assert "Failed with result 'watchdog'" not in debian.run("journalctl -u lb")


def test_https_php_a_cluster_and_an_upgrade_need_no_change_to_the_unit(tmp_path: Path) -> None:
    repositories = build_repositories(tmp_path)
    with ExitStack() as stack:
        machines = {}
        for name in "abc":
            (tmp_path / name).mkdir()
            machines[name] = stack.enter_context(machine(tmp_path / name))
            install(machines[name], repositories)
        connect(*machines.values())
        first = machines["a"]

        serve_site_with_password(first)
        compare_check_with_reload(first)
        serve_php(first)
        form_cluster(machines)

        publish(first, repositories / "2")
        refuse_upgrade(first)
        machines["c"].run(f"echo 'no_such_key = 1' >> {CONFIG}")
        for name, debian in machines.items():
            publish(debian, repositories / "3")
            assert ("fix these errors" in upgrade(debian)) == (name == "c")
        machines["c"].run("lb backend set shop 10.0.0.1:9001 --weight 3 --wait 60s")
        assert first.run(ASK_BLOG) == "42"
        restart_during_request(first)
        crash_during_download(first)
        for debian in machines.values():
            assert debian.run("systemctl show --property DropInPaths --value lb") == "\n"
