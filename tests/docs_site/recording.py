"""
Run the README's cluster commands on a real cluster, and save the session as an animated SVG image.

`make -f tools/Makefile recording` runs this module in its own network namespace, so that the README's
site and addresses work as written. Pebble replaces Let's Encrypt, and the deploy has shorter steps.
"""

import http.client
import itertools
import os
import re
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from soak.netns import ip

from docs_site.terminal_svg import Step, render
from harness.acme_servers import Pebble
from harness.daemons.cluster import Cluster, Instance, running
from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, Backend, until
from harness.dns_server import DnsServer

README = (ROOT / "README.md").read_text()
INSTANCES = {"lb-1": "10.0.0.1", "lb-2": "10.0.0.2", "lb-3": "10.0.0.3"}
BACKENDS = {"10.0.0.11": "1.0", "10.0.0.12": "1.0", "10.0.0.21": "2.0", "10.0.0.22": "2.0"}
SITE_HOST, CUSTOMER_HOST = "example.com", "shop.example.org"
CLIENTS = [f"10.0.1.{number}" for number in range(1, 251)]  # A deploy compares groups of clients.
REQUEST_INTERVAL_S = 0.02
SHORT_STEPS = "--step-time 10s"
COMMAND_TIMEOUT_S = 300


def readme_site() -> str:
    """Return the README's site, with the settings that the text after it adds."""
    [site] = re.findall(r"```toml\n(.*?)```", README, re.DOTALL)
    return str(site) + "".join(f"{each}\n" for each in re.findall(r"`([\w.]+ = .+?)`", README))


def readme_commands() -> list[str]:
    """Return the README's commented `lb` commands, without their comments."""
    return re.findall(r"^(lb .*?) +#", README, re.MULTILINE)


@contextmanager
def traffic(context: ssl.SSLContext) -> Iterator[None]:
    """Send requests from many clients to all instances during the block, and fail if one fails."""
    stop = threading.Event()

    def send() -> None:
        for client, address in zip(itertools.cycle(CLIENTS), itertools.cycle(INSTANCES.values())):
            if stop.wait(REQUEST_INTERVAL_S):
                return
            assert status_at(address, SITE_HOST, context, client) == 200

    with ThreadPoolExecutor(1) as thread:
        sending = thread.submit(send)
        try:
            yield
        finally:
            stop.set()
        sending.result()


def status_at(address: str, host: str, context: ssl.SSLContext, client: str = CLIENTS[0]) -> int:
    """Request a host's home page over HTTPS from one instance, and return the status."""
    with closing(http.client.HTTPConnection(host)) as connection:
        plain = socket.create_connection((address, 443), WAIT_TIMEOUT_S, (client, 0))
        connection.sock = context.wrap_socket(plain, server_hostname=host)
        connection.request("GET", "/")
        return connection.getresponse().status


def run(instance: Instance, command: str) -> Step:
    """Run a command in an instance's directory, and return its output. It must succeed."""
    environ = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "CURL_HOME": "."}
    with subprocess.Popen(
        ["timeout", str(COMMAND_TIMEOUT_S), "sh", "-c", command],
        cwd=instance.directory,
        env=environ | {"PYTHONUNBUFFERED": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        assert process.stdout is not None
        output, previous = [], time.monotonic()
        for line in process.stdout:
            output.append((time.monotonic() - previous, line.rstrip()))
            previous = time.monotonic()
    assert process.returncode == 0, f"{command}\n{output}\n{instance.log()}"
    return Step(f"{instance.name}$", command, output)


def record(directory: Path) -> list[Step]:
    """Start the backends, a CA and three instances, and run each command on another instance."""
    ip("link", "set", "lo", "up")
    ip("address", "add", "10.0.0.1/16", "dev", "lo")  # On loopback, the whole network becomes local.
    with ExitStack() as stack:
        for address, version in BACKENDS.items():
            stack.callback(Backend(f"Hello from version {version}\n", address, 8000).close)
        dns = stack.enter_context(DnsServer())
        for host in (SITE_HOST, CUSTOMER_HOST):
            dns.records |= {(f"{host}.", "A"): list(INSTANCES.values()), (f"{host}.", "AAAA"): []}
        ca = Pebble(directory, dns.address)
        stack.enter_context(ca.running())
        (directory / "root.pem").write_text(ca.root())
        context = ssl.create_default_context(cadata=ca.root())

        cluster = Cluster(directory, "", INSTANCES, node=f'resolver = "{dns.address}"')
        for instance in cluster:
            # The instances share one network namespace, so each listens only on its own address.
            address = INSTANCES[instance.name]
            listeners = f'[listener]\nhttp.address = "{address}:80"\n'
            listeners += f'https = {{ address = "{address}:443", tls = true }}\n'
            instance.configure(ca.section + listeners + readme_site(), cluster.members)
            curl_settings = f'silent\nfail\ncacert = "../root.pem"\nconnect-to = "::{address}:"\n'
            (instance.directory / ".curlrc").write_text(curl_settings)
        first, second, third = stack.enter_context(running(cluster))

        def is_served_everywhere(host: str) -> bool:
            return all(status_at(address, host, context) == 200 for address in INSTANCES.values())

        until(lambda: is_served_everywhere(SITE_HOST), cluster.log)
        drain, deploy, add_host = readme_commands()
        with traffic(context):
            steps = [run(first, drain)]
            assert cluster.wait_for_agreement("state", upstream="shop")["10.0.0.11:8000"] == "draining"
            steps += [run(second, f"{deploy} {SHORT_STEPS}"), run(third, add_host)]
        until(lambda: is_served_everywhere(CUSTOMER_HOST), cluster.log)
        return [*steps, run(first, f"curl https://{CUSTOMER_HOST}")]


if __name__ == "__main__":
    if socket.if_nameindex() != [(1, "lo")]:
        sys.exit(
            "This module changes the network's addresses. "
            "To isolate it, run `make -f tools/Makefile recording`."
        )
    with tempfile.TemporaryDirectory() as temporary:
        Path(sys.argv[1]).write_text(render(record(Path(temporary))))
