"""
`lb demo`: sample backends behind one instance or a cluster of three, with light traffic.

The main process (`Keeper`) starts the backends and instances, restarts any that are killed, sends
requests through each instance, and prints suggestions and leader changes. The children have their
own process groups, so Ctrl-C reaches only the main process. If that process is killed, instances
get SIGTERM through PR_SET_PDEATHSIG, and backends exit when their stdin closes.
"""

from __future__ import annotations

import asyncio
import ctypes
import json
import os
import secrets
import shlex
import shutil
import signal
import socket
import sys
import tempfile
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lb import supervisor
from lb.errors import StartError
from lb.supervisor.children import environment

LETTERS = "abc"  # The backends in the config file.
SPARE = "d"  # An extra backend that the user can add in the cluster demo.
MEMBERS = "abc"
REST_SECONDS = 8.0  # Restart delay, long enough to observe the failure.
LOOK_SECONDS = 0.05  # Polling interval until the demo is ready.
START_SECONDS_MAX = 60.0
STOP_SECONDS_MAX = 10.0
TRICKLE_SECONDS = 0.25
WATCH_SECONDS = 0.5
ANSWER_SECONDS_MAX = 5.0
PORTS_TRIED_MAX = 100
PR_SET_PDEATHSIG = 1

CONFIG = """\
[node]
name = "{name}"
data_dir = "{folder}/{name}"
workers = 1  # With one worker, round robin visits a, b and c in order.
shutdown_delay = "0s"
drain_timeout = "1s"

[admin]
address = "127.0.0.1:{admin}"

[log]
level = "warning"
{log}
[access_log]
output = "{folder}/{name}-access.log"
{group}
[listener.web]
address = "127.0.0.1:{proxy}"

[upstream.demo]
backends = [
{backends}
]
health = {{ path = "/healthz", interval = "1s", timeout = "500ms", rise = 2, fall = 2 }}
"""

GROUP = """
[cluster]
listen = "127.0.0.1:{peer}"
members = {{ {members} }}
secret_file = "{folder}/secret"
"""

ADVICE = """
  Accord is running: one proxy in front of three sample backends (a, b and c).

    proxy      {proxy}
    dashboard  {dashboard}

  Try these commands in another terminal:

    for i in 1 2 3 4 5 6; do curl -s {proxy}; done
    {lb} backend list demo{first}
    {lb} backend drain demo b{first}
    {lb} backend enable demo b{first}
    {lb} explain GET {proxy}{first}
    kill {toy}   # stops backend c, which restarts after {rest:.0f} s

  Logs and data are in {folder}.
  Press Ctrl-C to stop the demo.
"""

GROUP_ADVICE = """
  Accord is running: a cluster of three instances (a, b and c) that share their backends.

{table}

  Try these commands in another terminal:

    {lb} cluster status{first}
    {lb} backend add demo 127.0.0.1:{spare} --name d --wait all{first}
    {lb} backend list demo{last}
    {loop}
    {lb} backend drain demo b{last}
    {lb} events -f{first}
    kill -9 {victim}   # kills the leader, {leader}, which restarts after {rest:.0f} s

  Logs and data are in {folder}.
  Press Ctrl-C to stop the demo.
"""


@dataclass(frozen=True, slots=True)
class DemoInstance:
    """An instance's name and ports. `peer` is 0 for a standalone instance."""

    name: str
    proxy: int
    admin: int
    peer: int = 0


def run(proxy: int, admin: int, first_toy: int, *, group: bool) -> int:
    """
    Run the demo until it is stopped, and return the exit status.

    With `group`, the cluster uses three consecutive ports from `proxy` and three from `admin`.
    """
    names = MEMBERS if group else ["demo"]
    fixed = {first + index for first in (proxy, admin) for index in range(len(names))}
    if len(fixed) < 2 * len(names) or max(fixed) > 65535:
        raise StartError(
            "cannot start the demo with these values of --port and --admin-port: a demo "
            "cluster uses three consecutive ports starting at each value, and all six "
            "ports must be different and at most 65535",
            "choose ports below 65534 that are at least ten apart",
        )
    peers = free_ports(admin + 10, len(names), taken=fixed) if group else (0,)
    letters = LETTERS + SPARE if group else LETTERS
    toys = dict(zip(letters, free_ports(first_toy, len(letters), {*fixed, *peers}), strict=True))
    places = [
        DemoInstance(name, proxy + index, admin + index, peers[index])
        for index, name in enumerate(names)
    ]
    refuse_taken(places, "lb demo --cluster" if group else "lb demo")
    folder = tempfile.mkdtemp(prefix="lb-demo-")
    try:
        write_files(folder, places, toys)
        return asyncio.run(Keeper(folder, places, toys).main())
    except KeyboardInterrupt:
        return 0  # Ctrl-C arrived before the signal handlers were installed.
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def refuse_taken(places: Sequence[DemoInstance], command: str) -> None:
    """Raise StartError if a port is in use, with a specific message if Accord is using it."""
    away = 100 if max(places[-1].proxy, places[-1].admin) < 65_000 else -100
    others = f"{command} --port {places[0].proxy + away} --admin-port {places[0].admin + away}"
    for place in places:
        for port in (place.proxy, place.admin):
            if _is_free(port):
                continue
            if asyncio.run(answer_of(place.admin, "/livez")) is not None:
                where = f"http://127.0.0.1:{place.admin}/"
                raise StartError(
                    f"Accord is already running here, possibly as another demo: see {where}",
                    f"stop it with Ctrl-C in its terminal, or use other ports: {others}",
                )
            raise StartError(
                f"another program is listening on 127.0.0.1:{port}",
                f"find it with `ss -ltnp`, or use other ports: {others}",
            )


def write_files(folder: str, places: Sequence[DemoInstance], toys: dict[str, int]) -> None:
    """Write each instance's config file and the cluster secret."""
    secret = Path(folder, "secret")
    secret.touch(0o600)
    secret.write_text(secrets.token_hex(32) + "\n", encoding="ascii")
    for each in places:
        text = config_text(folder, each, places, toys)
        Path(folder, f"{each.name}.toml").write_text(text, encoding="utf-8")


def config_text(
    folder: str, own: DemoInstance, places: Sequence[DemoInstance], toys: dict[str, int]
) -> str:
    """Return the text of one instance's config file."""
    members = ", ".join(f'{each.name} = "127.0.0.1:{each.peer}"' for each in places)
    return CONFIG.format(
        name=own.name,
        folder=folder,
        admin=own.admin,
        proxy=own.proxy,
        backends=",\n".join(
            f'  {{ name = "{letter}", address = "127.0.0.1:{toys[letter]}" }}' for letter in LETTERS
        ),
        log=f'output = "{folder}/{own.name}.log"\n' if own.peer else "",
        group=GROUP.format(peer=own.peer, members=members, folder=folder) if own.peer else "",
    )


def free_ports(first: int, count: int, taken: set[int]) -> tuple[int, ...]:
    """
    Return `count` free ports from `first` upwards, rather than ephemeral ones from the kernel.
    """
    found: list[int] = []
    for port in range(first, min(first + PORTS_TRIED_MAX, 65536)):
        if port not in taken and _is_free(port):
            found.append(port)
        if len(found) == count:
            return tuple(found)
    raise StartError(
        f"cannot find {count} free ports starting at {first}",
        "choose another range with --backend-port",
    )


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


class Keeper:
    """Supervises the demo's backends and instances, and prints what happens to them."""

    def __init__(self, folder: str, places: Sequence[DemoInstance], toys: dict[str, int]) -> None:
        self._folder = folder
        self._places = {each.name: each for each in places}
        self._toy_ports = toys
        self._toys: dict[str, Process] = {}
        self._instances: dict[str, Process] = {}
        self._leader = ""
        self._stop = asyncio.Event()
        self._failed = 0

    async def main(self) -> int:
        """Run until SIGINT, SIGTERM or an instance failure, and return the exit status."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self._stop.set)
        try:
            for letter in self._toy_ports:
                self._toys[letter] = await self._start_toy(letter)
            for name in self._places:
                self._instances[name] = await self._start_instance(name)
            async with asyncio.TaskGroup() as group:
                work = [
                    self._keep("backend", each, self._toys, self._start_toy) for each in self._toys
                ]
                work += [
                    self._keep("instance", each, self._instances, self._start_instance)
                    for each in self._places
                ]
                work += [self._trickle(each) for each in self._places.values()]
                tasks = [group.create_task(each) for each in (*work, self._watch())]
                await self._stop.wait()
                for task in tasks:
                    task.cancel()
        finally:
            await asyncio.gather(*map(_end, self._instances.values()))
            await asyncio.gather(*map(_end, self._toys.values()))
        return self._failed

    async def _start_toy(self, letter: str) -> Process:
        words = ("lb.cli.demo_backend", letter, str(self._toy_ports[letter]))
        return await _start(*words, stdin=PIPE)

    async def _start_instance(self, name: str) -> Process:
        return await _start("lb.cli.demo", str(Path(self._folder, f"{name}.toml")), stdin=DEVNULL)

    async def _keep(
        self,
        kind: str,
        name: str,
        running: dict[str, Process],
        start: Callable[[str], Awaitable[Process]],
    ) -> None:
        """
        Restart a process whenever it exits. An instance that exits with an error ends the demo.
        """
        while True:
            status = await running[name].wait()
            if status > 0 and running is self._instances:
                self._failed = status
                self._stop.set()
                return
            say(f"{kind} {name} exited; restarting it in {REST_SECONDS:.0f} s")
            await asyncio.sleep(REST_SECONDS)
            running[name] = await start(name)
            say(f"{kind} {name} restarted; to kill it again: kill -9 {running[name].pid}")

    async def _trickle(self, place: DemoInstance) -> None:
        while True:
            await answer_of(place.proxy)
            await asyncio.sleep(TRICKLE_SECONDS)

    async def _watch(self) -> None:
        """Print suggestions once all instances are serving, and then report leader changes."""
        loop = asyncio.get_running_loop()
        started, greeted = loop.time(), False
        while True:
            leader = await self._agreed_leader(0 if greeted else len(self._places))
            if leader and not greeted:
                if all([await answer_of(each.proxy) for each in self._places.values()]):
                    print(self._advice(leader), file=sys.stderr, flush=True)
                    greeted = True
            elif leader and leader != self._leader:
                say(
                    f"instance {leader} is now the leader; to kill it: kill -9"
                    f" {self._instances[leader].pid}"
                )
            elif not greeted and loop.time() - started > START_SECONDS_MAX:
                say(f"the demo is not ready yet; logs are in {self._folder}")
                started = loop.time()
            self._leader = leader or self._leader
            await asyncio.sleep(WATCH_SECONDS if greeted else LOOK_SECONDS)

    async def _agreed_leader(self, voters: int) -> str:
        """
        Return the leader that a majority reports, or "" if there is none or they disagree.

        Every reporting instance must also know at least `voters` voters.
        """
        said = [each for place in self._places.values() if (each := await _group_at(place))]
        leaders = {str(each["leader"]) for each in said}
        formed = all(
            sum(member["role"] == "voter" for member in each["members"]) >= voters for each in said
        )
        most = len(said) > len(self._places) // 2
        return leaders.pop() if formed and len(leaders) == 1 and most else ""

    def _advice(self, leader: str) -> str:
        places = list(self._places.values())
        rows = [("instance", "proxy", "dashboard")]
        rows += [
            (
                each.name + (" (leader)" if each.name == leader else ""),
                f"http://127.0.0.1:{each.proxy}/",
                f"http://127.0.0.1:{each.admin}/",
            )
            for each in places
        ]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines = ["    " + "  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
        ports = " ".join(str(each.proxy) for each in places)
        first = places[0].admin
        advice = GROUP_ADVICE if len(places) > 1 else ADVICE
        return advice.format(
            table="\n".join(lines),
            lb=lb_command(),
            first="" if first == 9900 else f" --admin 127.0.0.1:{first}",
            last=f" --admin 127.0.0.1:{places[-1].admin}",
            spare=self._toy_ports.get(SPARE),
            proxy=f"http://127.0.0.1:{places[0].proxy}/",
            dashboard=f"http://127.0.0.1:{first}/",
            toy=self._toys[LETTERS[-1]].pid,
            loop=f"for port in {ports}; do curl -s http://127.0.0.1:$port/; done",
            victim=self._instances[leader].pid,
            leader=leader,
            rest=REST_SECONDS,
            folder=self._folder,
        )


async def _group_at(place: DemoInstance) -> dict[str, Any] | None:
    """Return an instance's cluster status, or None if it is unreachable or knows no leader."""
    body = await answer_of(place.admin, "/v1/cluster")
    try:
        plain = json.loads(body or b"{}")
    except ValueError:
        return None
    return plain if isinstance(plain, dict) and plain.get("leader") else None


async def _start(*words: str, stdin: int) -> Process:
    """Run `python -m` with `words` in a new process group, which Ctrl-C does not reach."""
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", *words),
        stdin=stdin,
        env=environment(),
        process_group=0,
    )


async def _end(process: Process) -> None:
    if process.returncode is not None:
        return
    process.terminate()
    try:
        async with asyncio.timeout(STOP_SECONDS_MAX):
            await process.wait()
    except TimeoutError:
        process.kill()
        await process.wait()


def lb_command() -> str:
    """Return the shell command that runs this installation of `lb` from the current directory."""
    script = Path(sys.executable).with_name("lb")
    found = shutil.which("lb")
    if found is not None and script.exists() and os.path.samefile(found, script):
        return "lb"
    if not script.exists():
        return f"{shlex.quote(sys.executable)} -m lb.cli"
    near = os.path.relpath(script)
    return shlex.quote(str(script) if near.startswith("..") else near)


def say(line: str) -> None:
    """Print a progress message to stderr."""
    print(f"demo: {line}", file=sys.stderr, flush=True)


async def answer_of(port: int, path: str = "/") -> bytes | None:
    """Send a GET to a loopback port. Return the body of a 200 response, or else None."""
    try:
        async with asyncio.timeout(ANSWER_SECONDS_MAX):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            try:
                writer.write(b"GET %b HTTP/1.1\r\n" % path.encode())
                writer.write(b"Host: localhost\r\nConnection: close\r\n\r\n")
                head, _, body = (await reader.read()).partition(b"\r\n\r\n")
            finally:
                writer.close()
    except (OSError, TimeoutError):
        return None
    return body if b" 200 " in head.partition(b"\r\n")[0] else None


def serve(path: str) -> int:
    """Run one instance, which stops when its parent process exits."""
    keeper = os.getppid()
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    if os.getppid() != keeper:
        return 0  # The parent exited before prctl, so no signal will arrive.
    # The demo watches this process, so it stays through upgrades.
    return supervisor.run(path, stays=True)


if __name__ == "__main__":
    sys.exit(serve(sys.argv[1]))
