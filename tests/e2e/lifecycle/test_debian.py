"""Install the Debian package on a machine with a real systemd."""

import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

from harness.daemons import other_version
from harness.daemons.daemon import until
from harness.daemons.systemd_machine import (
    BUILD_SECONDS_MAX,
    build_debian_package,
    cgroups,
    install_tested_build,
    machine,
)

CONFIG = """\
[[admin.tokens]]
name = "ops"
token_file = "${CREDENTIALS_DIRECTORY:-/etc/lb}/ops.token"
role = "admin"
[access_log]
output = "/var/log/lb/access.log"
[listener.web]
address = "127.0.0.1:443"
tls = { cert = "/etc/lb/example.pem", key = "${CREDENTIALS_DIRECTORY:-/etc/lb}/example.key" }
[route.hello]
respond = { status = 200, body = "hello" }
"""
KEYS = """\
[Service]
LoadCredential=example.key:/etc/lb/example.key
LoadCredential=ops.token:/etc/lb/ops.token
"""
MAKE_KEYS = """\
umask 077
openssl rand -hex 32 > /etc/lb/ops.token
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 30 \\
  -subj /CN=a.example -addext subjectAltName=DNS:a.example \\
  -keyout /etc/lb/example.key -out /etc/lb/example.pem
chmod 644 /etc/lb/example.pem
"""
ASK = "curl --silent --insecure https://127.0.0.1/"
ASK_HTTP3 = """\
import pycurl
handle = pycurl.Curl()
options = {"URL": "https://127.0.0.1/", "HTTP_VERSION": 31, "SSL_VERIFYPEER": 0, "SSL_VERIFYHOST": 0}
for name, value in options.items():  # Version 31 allows only HTTP/3.
    handle.setopt(getattr(pycurl, name), value)
print(handle.perform_rs(), end="")
"""
# A company's CA, and a backend and an ACME server that have a certificate from it.
START_PRIVATE_SERVERS = """\
mkdir /srv/private; cd /srv/private; printf private > page
new='-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 30'
openssl req -x509 $new -subj /CN=Company -keyout ca.key -out ca.crt
openssl req -x509 $new -subj /CN=localhost -keyout server.key -out server.pem -CA ca.crt -CAkey ca.key \\
  -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:false
cp ca.crt /usr/local/share/ca-certificates/company.crt; update-ca-certificates
echo '{"pebble": {"listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000",
  "certificate": "server.pem", "privateKey": "server.key"}}' > pebble.json
systemd-run --same-dir env PEBBLE_VA_ALWAYS_VALID=1 PEBBLE_VA_NOSLEEP=1 pebble -config pebble.json
systemd-run --same-dir openssl s_server -quiet -WWW -accept 127.0.0.1:9443 -cert server.pem -key server.key
until curl --silent --fail --output issuer.pem https://localhost:15000/roots/0; do sleep 0.1; done
until curl --silent https://localhost:9443/page; do sleep 0.1; done
"""
PRIVATE_SITE = """\
acme.directory = "https://localhost:14000/dir"
[site.shop]
host = "shop.example.com"
backends = "https://localhost:9443"
"""
ASK_SHOP = (
    "curl --silent --fail --cacert /srv/private/issuer.pem --resolve shop.example.com:443:127.0.0.1"
    " https://shop.example.com/page"
)
DISK_CACHE = """\
cache.disk = "64MiB"
listener.web.address = "127.0.0.1:80"
upstream.media.backends = "127.0.0.1:8000"
route.media = { upstream = "media", cache.default_ttl = "1h" }
"""
AWAIT_HIT = """\
until curl --silent --dump-header - --output /copy http://127.0.0.1/video | grep '; hit;'; do sleep 0.1; done
cmp /copy /srv/video
"""
PID = "systemctl show --property MainPID --value lb"

pytestmark = [
    pytest.mark.long("needs a Debian machine with systemd"),
    pytest.mark.skipif(os.geteuid() != 0 or cgroups() is None, reason="namespaces are for root"),
]


def test_the_debian_package_from_install_to_purge(tmp_path: Path) -> None:
    """Covers a key and a token readable only by root, replacement, rotation and removal."""
    (tmp_path / "machine").mkdir()
    package = build_debian_package(tmp_path)
    files = subprocess.run(["dpkg-deb", "-c", package], capture_output=True, text=True, check=True)
    assert "/usr/share/doc/accord-lb/docs/guides/troubleshooting.md\n" in files.stdout
    assert "/usr/share/man/man5/lb.toml.5.gz\n" in files.stdout
    with machine(tmp_path / "machine") as debian:
        debian.run(f"cp {package} /lb.deb")  # The machine must not rely on the underlying disk.
        output = debian.run("dpkg -i /lb.deb; lb version; lb check -c /etc/lb/lb.toml")
        assert "systemctl enable --now lb" in output
        debian.run(MAKE_KEYS)
        debian.put("/etc/lb/lb.toml", CONFIG)
        debian.put("/etc/systemd/system/lb.service.d/keys.conf", KEYS)
        assert ": valid: " in debian.run("lb check")
        debian.run("systemctl daemon-reload; systemctl enable --now lb")
        assert debian.run(ASK) == "hello"
        debian.run(
            "lb status --wait 60s && systemctl reload lb && lb backup /backup.json"
        )  # Without a token.
        debian.run("until test -s /var/log/lb/access.log; do sleep 0.1; done")
        debian.run("logrotate --force /etc/logrotate.d/accord-lb")
        debian.run(f"until {ASK} && test -s /var/log/lb/access.log; do sleep 0.1; done")
        assert "access.log.1" in debian.run("ls /var/log/lb/")
        before = debian.run(PID)
        debian.run(f"dpkg -i /lb.deb; until test $({PID}) != {before.strip()}; do sleep 0.1; done")
        assert debian.run(ASK) == "hello"
        debian.run("dpkg -r accord-lb")
        debian.run('test -s /etc/lb/lb.toml; test -n "$(ls /var/lib/lb/)"; ! systemctl is-active lb')
        debian.run("dpkg -i /lb.deb; systemctl is-enabled lb")
        assert debian.run(ASK) == "hello"
        debian.run("dpkg -P accord-lb; ! ls /etc/systemd/system/*.wants/lb.service")
        left = debian.run("ls -d /etc/lb /var/lib/lb /var/log/lb /usr/bin/lb", good=False)
        assert left.count("No such file") == 4


def test_the_package_trusts_the_cas_of_the_system(tmp_path: Path) -> None:
    """Its Python comes with a list of public CAs, which would lack those that the operator has added."""
    (tmp_path / "machine").mkdir()
    package = build_debian_package(tmp_path)
    code = "from lb.net.tls import client_context; print(client_context().get_ca_certs())"
    with machine(tmp_path / "machine") as debian:
        debian.run(f"dpkg -i {package}; {MAKE_KEYS}")
        debian.run("cp /etc/lb/example.pem /usr/local/share/ca-certificates/a.crt; update-ca-certificates")

        assert "a.example" in debian.run(f"/usr/lib/accord-lb/bin/python -I -c '{code}'")
        assert "python" not in debian.run(f"dpkg-deb --field {package} Depends")


def test_the_package_reaches_a_backend_and_an_acme_server_through_a_private_ca(tmp_path: Path) -> None:
    (tmp_path / "machine").mkdir()
    package = build_debian_package(tmp_path)
    with machine(tmp_path / "machine") as debian:
        debian.run(f"dpkg -i {package}")
        debian.run(START_PRIVATE_SERVERS)
        debian.put("/etc/lb/lb.toml", PRIVATE_SITE)
        debian.run("systemctl start lb")

        until(
            lambda: debian.run(ASK_SHOP, good=False) == "private",
            lambda: debian.run("journalctl --unit lb --no-pager"),
        )


@pytest.mark.timeout(BUILD_SECONDS_MAX + 600)
def test_lintian_finds_no_error(tmp_path: Path) -> None:
    package = build_debian_package(tmp_path, from_source=True)  # Lintian also checks how it was linked.
    command = ["lintian", "--allow-root", "--fail-on", "error", str(package)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.http3
def test_the_sandbox_of_the_service_allows_http3(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The unprivileged service binds UDP port 443 next to systemd's TCP port, and steers to two workers."""
    monkeypatch.delenv("DEB_FILE", raising=False)
    monkeypatch.setenv("ACCORD_COMPILE", "0")
    monkeypatch.setenv("ACCORD_HTTP3", "1")
    (tmp_path / "machine").mkdir()
    package = build_debian_package(tmp_path, from_source=True)
    config = CONFIG.replace('"127.0.0.1:443"', '"0.0.0.0:443"\nhttp3 = true')
    ask = f"{sys.executable} /ask.py"
    with machine(tmp_path / "machine") as debian:
        debian.run(f"cp {package} /lb.deb; dpkg -i /lb.deb; {MAKE_KEYS}")
        assert "libgnutls30" in debian.run("dpkg-deb --field /lb.deb Depends")
        debian.put("/ask.py", ASK_HTTP3)
        debian.put("/etc/lb/lb.toml", f"instance.workers = 2\n{config}")
        debian.put("/etc/systemd/system/lb.service.d/keys.conf", KEYS)
        debian.put("/etc/default/lb", "LB_TOKEN_FILE=/etc/lb/ops.token\n")
        debian.run("systemctl daemon-reload; systemctl enable --now lb.socket lb")
        assert debian.run(ask) == "hello"
        before = debian.run(PID)
        debian.run(f"dpkg -i /lb.deb; until test $({PID}) != {before.strip()}; do sleep 0.1; done")
        assert debian.run(ask) == "hello"


def test_the_sandbox_of_the_service_allows_the_disk_cache(tmp_path: Path) -> None:
    """Covers the default directory, and another one in `ReadWritePaths`, as in the guide."""
    with machine(tmp_path) as debian:
        install_tested_build(debian)
        debian.run("mkdir -p /srv; head -c 2m /dev/urandom > /srv/video")
        debian.run("systemd-run /opt/lb/bin/python -m http.server --bind 127.0.0.1 --directory /srv 8000")
        debian.put("/etc/lb/lb.toml", DISK_CACHE)
        debian.run(f"systemctl start lb; {AWAIT_HIT}")
        assert debian.run("find /var/lib/lb/cache -size 2M -printf '%u %m\\n' | uniq") == "lb 600\n"

        debian.put("/etc/lb/lb.toml", f'instance.cache_dir = "/srv/cache"\n{DISK_CACHE}')
        debian.put("/etc/systemd/system/lb.service.d/cache.conf", "[Service]\nReadWritePaths=/srv/cache\n")
        debian.run(f"install -d -o lb /srv/cache; systemctl daemon-reload; systemctl restart lb; {AWAIT_HIT}")
        assert debian.run("find /srv/cache -size 2M")
        assert not debian.run("find /var/lib/lb/cache -type f")


def repackage_as_other_version(package: Path, directory: Path) -> Path:
    """Build a package with the changes of `make_other_version` and a higher version number."""
    root, other = directory / "other", directory / "other.deb"
    subprocess.run(["dpkg-deb", "--raw-extract", package, root], check=True)
    [code] = root.glob("usr/lib/accord-lb/lib/*/site-packages/lb")
    for path in other_version.make_other_version(code):
        for bytecode in path.parent.glob(f"__pycache__/{path.stem}.*"):
            bytecode.unlink()  # Python does not compare the package's bytecode with its source.
    control = root / "DEBIAN/control"
    control.write_text(re.sub(r"(?m)^Version: .*", "Version: 1.99.0", control.read_text()))
    subprocess.run(["dpkg-deb", "-Znone", "--build", root, other], check=True, capture_output=True)
    return other


@pytest.mark.timeout(900)
def test_upgrade_and_downgrade_replace_plugins_and_access_rules(tmp_path: Path) -> None:
    (tmp_path / "machine").mkdir()
    package = build_debian_package(tmp_path)
    other = repackage_as_other_version(package, tmp_path)
    config, setting = other_version.CONFIG.replace("{port}", "80"), other_version.NEW_SETTING
    ask = "curl --silent --output /dev/null --write-out '%{http_code} ' http://127.0.0.1"
    statuses = f"{ask}/; {ask}/filtered; {ask}/denied"
    with machine(tmp_path / "machine") as debian:

        def switch(command: str) -> list[str]:
            old = debian.run(PID).strip()
            debian.run(f"{command} && while test -e /proc/{old}; do sleep 0.1; done")
            return debian.run(statuses).split()

        debian.run(f"cp {package} /this.deb; cp {other} /other.deb; dpkg -i /this.deb")
        debian.put("/etc/lb/lb.toml", config)
        debian.run("systemctl enable --now lb")
        assert debian.run(statuses).split() == ["200", "403", "403"]
        assert switch("dpkg -i /other.deb") == ["200", "200", "200"]
        assert switch("dpkg -i /this.deb") == ["200", "403", "403"]

        switch("dpkg -i /other.deb")
        debian.put("/etc/lb/lb.toml", config.replace("allow =", f"{setting} = true, allow ="))
        debian.run("lb reload")
        assert "the new version rejects the config" in debian.run("! dpkg -i /this.deb 2>&1")
        assert debian.run(statuses).split() == ["200", "200", "200"]
        debian.put("/etc/lb/lb.toml", config)
        assert switch("dpkg --configure accord-lb") == ["200", "403", "403"]

        # For longer than the watchdog's timeout, each supervisor is replaced before its periodic ping.
        assert debian.run("systemctl show -P WatchdogUSec lb").strip() == "30s"
        deadline = time.monotonic() + 35
        while time.monotonic() < deadline:
            assert switch("lb upgrade") == ["200", "403", "403"]
        assert debian.run("systemctl show -P NRestarts lb").strip() == "0"
