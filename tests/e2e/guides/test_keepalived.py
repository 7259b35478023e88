"""Virtual IP failover with keepalived, using two machines and a client on one network."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
from soak.netns import NETWORK, MemberNamespace, isolate_thread_network

from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, until
from harness.needs import program
from harness.tested_build import IMPORT_PATH

CONFIG = """\
[instance]
name = "{name}"
data_dir = "{directory}/data"
workers = 1
shutdown_delay = "4s"
drain_timeout = "1s"
[listener.web]
address = ":80"
[route.all]
respond = {{ status = 200, body = "{name}" }}
"""
MACHINES = "abc"  # The last is the client.
CURL_RECEIVE_ERROR = 56


@contextlib.contextmanager
def machines() -> Iterator[dict[str, MemberNamespace]]:
    """Connect the namespaces with a bridge, using the interface name from the config file."""
    with ThreadPoolExecutor(1) as switch, contextlib.ExitStack() as stack:
        switch.submit(isolate_thread_network).result()
        places = {}
        for number, name in enumerate(MACHINES, 1):
            places[name] = switch.submit(MemberNamespace, number).result()
            stack.callback(places[name].close)
        yield places


@contextlib.contextmanager
def running(place: MemberNamespace, log: Path, *command: str) -> Iterator[subprocess.Popen[bytes]]:
    environ = {**os.environ, "PYTHONPATH": str(IMPORT_PATH)}
    with log.open("ab") as out:
        process = place.within(
            lambda: subprocess.Popen(command, stdout=out, stderr=out, env=environ, start_new_session=True)
        )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait(WAIT_TIMEOUT_S)


@pytest.mark.long("needs keepalived")
@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces are for root")
def test_the_address_moves_before_an_instance_ends_and_after_one_dies(tmp_path: Path) -> None:
    address = f"{NETWORK}.100"
    conf = (ROOT / "conf/keepalived.conf").read_text().replace("10.0.0.100", address)
    with machines() as places, contextlib.ExitStack() as stack:

        def serve(name: str) -> subprocess.Popen[bytes]:
            path = tmp_path / f"{name}.toml"
            path.write_text(CONFIG.format(name=name, directory=tmp_path / name))
            words = (sys.executable, "-m", "lb.cli", "run", "-c", str(path))
            return stack.enter_context(running(places[name], tmp_path / f"{name}.log", *words))

        def answer() -> str:
            words = ("curl", "--silent", "--max-time", "2", f"http://{address}/")
            asked = partial(subprocess.run, words, capture_output=True, text=True, check=False)
            result = places["c"].within(asked)
            return "reset" if result.returncode == CURL_RECEIVE_ERROR else str(result.stdout)

        instances = {name: serve(name) for name in "ab"}
        for name, priority in (("a", 100), ("b", 90)):
            path = tmp_path / f"{name}.conf"
            path.write_text(conf.replace("priority 100 ", f"priority {priority} "))
            pids = [f"-{kind}{tmp_path}/{name}.{kind}" for kind in "prc"]
            words = (program("keepalived"), "-n", "-l", "-f", str(path), *pids)
            stack.enter_context(running(places[name], tmp_path / f"{name}.vrrp", *words))
        until(lambda: answer() == "a", "the first has the address")

        instances["a"].send_signal(signal.SIGTERM)
        responders = [answer()]

        def moved() -> bool:
            responders.append(answer())
            return "b" in responders

        until(moved, "the second has it")
        assert "" not in responders  # No request was refused during the move.
        assert responders.count("reset") <= 1  # The second machine resets a connection that was open then.
        instances["a"].wait(WAIT_TIMEOUT_S)

        instances["a"] = serve("a")
        until(lambda: answer() == "a", "the first has it again")
        os.killpg(instances["a"].pid, signal.SIGKILL)
        until(lambda: answer() == "b", "the second instance takes over without a handover")
