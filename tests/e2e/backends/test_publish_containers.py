"""Follows `docs/guides/containers.md` with real Docker and Compose, on a test machine."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.daemons.container_hosts import install_checkout, missing_requirement, start_engine
from harness.daemons.daemon import ROOT, until
from harness.daemons.systemd_machine import Machine, machine

pytestmark = pytest.mark.long("needs Docker and Compose")

COMPOSE = ROOT / "out/compose/bin/docker-compose"
NODE = '[instance]\nworkers = 1\ndata_dir = "/var/lib/lb"\nshutdown_delay = "0s"\n'
FIRST_SITE = """\
[site.www]
host = "www.apps.example.com"
tls.self_signed = "www.apps.example.com"
respond.status = 204
"""
CURL = "curl --silent --insecure --max-time 40 --write-out ' %{http_code}\\n' --connect-to ::127.0.0.1:443"
BLOG = f"{CURL} https://blog.apps.example.com/name"
RESPONDS_WITHIN_S = 2.0


def blocks(language: str) -> list[str]:
    """Return the code blocks of the sections on publishing and replacing containers."""
    page = (ROOT / "docs/guides/containers.md").read_text()
    page = page[page.index("## Publish containers") : page.index("## Run Accord in a container")]
    found = re.findall(rf"^```{language}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    return [each.replace("docker compose", str(COMPOSE)) for each in found]


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Machine]:
    if reason := missing_requirement():
        pytest.skip(reason)
    if not COMPOSE.exists():
        pytest.skip("Compose is not installed; run `packaging/install_packages.sh integration`")
    with machine(tmp_path) as made:
        start_engine(made)
        install_checkout(made)
        # The packaged unit has a dynamic user, which may be unable to read this checkout.
        unit = "[Service]\nExecStart=/usr/bin/lb docker\n[Install]\nWantedBy=multi-user.target\n"
        made.put("/etc/systemd/system/lb-docker.service", unit)
        made.put("/etc/lb/lb.toml", NODE + FIRST_SITE)
        made.run("systemd-run --unit accord --service-type notify lb run -c /etc/lb/lb.toml")
        made.run("lb status --wait 60s")
        yield made


@contextmanager
def traffic(host: Machine) -> Iterator[set[str]]:
    """Send POST requests during the block. Afterwards, the set has each response's body and status."""
    responses: set[str] = set()
    host.put("/client", f"while [ ! -e /done ]; do {BLOG} --data x; sleep 0.05; done >/responses\n")
    host.run("rm -f /done; : >/responses; systemd-run --unit client sh /client")
    host.run("until [ -s /responses ]; do sleep 0.1; done")
    yield responses
    host.run(
        f"touch /done; while systemctl --quiet is-active client; do sleep 0.1; done; {BLOG} >>/responses"
    )
    responses.update(host.run("cat /responses").splitlines())


def test_guide_works_from_start_to_end(host: Machine) -> None:
    site = blocks("toml")[0]
    waiting_site = site + 'limits = { wait_for_backend = true, queue_timeout = "30s" }\n'
    start, replace = blocks("bash")

    def log() -> str:
        return host.run("journalctl --unit lb-docker --output cat")

    def write_version(version: str) -> None:
        host.put("/blog/compose.yaml", f"{blocks('yaml')[0]}    hostname: {version}\n")

    host.put("/etc/lb/lb.toml", NODE + FIRST_SITE + site)
    host.run("lb reload; systemctl enable --now lb-docker")
    until(lambda: "registering the containers" in log(), log)
    write_version("one")
    assert "nginx" in host.run(f"cd /blog\n{start}")
    for command in ("lb docker --dry-run", "lb host show blog.apps.example.com"):
        assert "blog.apps.example.com" in host.run(command)

    write_version("two")
    with traffic(host) as responses:
        host.run(f"cd /blog\n{replace}")
    assert responses == {"one 200", "two 200"}

    host.put("/etc/lb/lb.toml", NODE + FIRST_SITE + waiting_site)
    host.run("lb reload")
    write_version("three")
    with traffic(host) as responses:
        host.run(f"cd /blog\n{start}")
    # A POST that is sent to the old container as it stops cannot be retried.
    assert {"two 200", "three 200"} <= responses
    assert not any(each.endswith(" 503") for each in responses)
    host.put("/etc/lb/lb.toml", NODE + FIRST_SITE + site)
    host.run("lb reload")

    assert "503" in host.run(f"cd /blog; {COMPOSE} down; lb host show blog.apps.example.com")
    assert host.run(BLOG).strip().endswith(" 503")
    host.run("lb host remove apps blog.apps.example.com")
    assert host.run(BLOG).strip().endswith(" 404")

    # An image can claim a free name, but not one from the config file.
    labels = "lb.upstream=apps lb.host=blog.apps.example.com,www.apps.example.com"
    host.run(f"printf 'FROM nginx\\nLABEL {labels}\\n' | docker build --quiet --tag claiming -")
    check = "--health-cmd 'test -e /ready' --health-interval 1s --health-retries 600"
    host.run(f"docker run --detach --name claim --hostname claim {check} claiming")
    healthy_at, responded_at = host.run(
        f"docker exec claim touch /ready; until {BLOG} | grep -q 'claim 200'; do sleep 0.02; done\n"
        "now=$(date +%s.%N)\n"
        "docker events --since 10m --until=-2s --filter container=claim --filter event=health_status"
        " --format '{{.TimeNano}}'; echo $now"
    ).split()
    delay_s = float(responded_at) - int(healthy_at) / 1e9
    print(f"the name responded {delay_s:.2f} s after its container became healthy")
    assert delay_s < RESPONDS_WITHIN_S
    until(lambda: "the config file routes www.apps.example.com" in log(), log)
    assert host.run(f"{CURL} https://www.apps.example.com/").strip() == "204"
    assert "Traceback" not in log()
