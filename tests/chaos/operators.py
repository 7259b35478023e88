"""
The chaos workload of operators, who change runtime hosts, maintenance mode, a primary and deploys.

An operator repeats each command with one idempotency key until an instance decides it. Most commands
undo the previous one, so the cluster refuses them if it has lost that one.
"""

import contextlib
import http.client
import itertools
import random
import tempfile
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from chaos.checkers import ReportedRevision
from chaos.command_checks import (
    DEPLOY,
    HOST,
    HOST_BACKEND,
    MAINTENANCE,
    PRIMARY,
    SUBJECTS,
    SentCommand,
    find_command_violations,
)
from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, ask, until
from simulator.histories import End

REST_SECONDS = 0.6  # Maximum delay between an operator's commands.
PAUSE_SECONDS = 0.1  # Delay after an attempt without a decision.
TRY_SECONDS = 7.0
HEALTH = 'health = { path = "/healthz", interval = "1s", timeout = "60s" }'
STAGES = {"waiting": "is waiting", "draining": "is draining", "aborted": "was aborted"}


class Request(NamedTuple):
    """A request to the admin API, and the state of its subject afterwards."""

    method: str
    path: str
    body: object = None
    value: str = ""


@contextlib.contextmanager
def servers() -> Iterator[list[Backend]]:
    """Run two healthy backends. They use Unix sockets, which members in any network namespace can reach."""
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="lb-"))
        made = [Backend(name, f"unix:{directory}/{name}") for name in "ab"]
        for backend in made:
            stack.callback(backend.close)
        yield made


def operators_config(made: Sequence[Backend]) -> str:
    """Return the tables that the operators need, given the result of `servers`."""
    backends = f'backends = ["{made[0].address}", "{made[1].address}"]\n{HEALTH}'
    return f"""
[listener.db]
address = "127.0.0.2:{{port}}"
protocol = "tcp"
upstream = "db"

[upstream.db]
primary = "elect"
without_quorum = "serve"
{backends}

[site.shop]
runtime_hosts.allow = "*.shop.test"
tls = false
{backends}

[site.apps]
runtime_hosts = {{ allow = "*.apps.test", own_backends = true }}
tls = false
"""


def requests_for(subject: str, addresses: Sequence[str]) -> Iterator[Request]:
    """Yield an operator's requests, without end."""
    for number in itertools.count():
        ip, server = f"10.8.{number >> 8 & 255}.{number & 255}", addresses[number % 2]
        if subject == HOST:
            name = f"n{number}.shop.test"
            yield Request("PUT", f"/v1/sites/shop/hosts/{name}?", value=name)
            yield Request("DELETE", f"/v1/sites/shop/hosts/{name}?")
        elif subject == HOST_BACKEND:
            name, path = f"n{number}.apps.test", f"/v1/upstreams/apps/backends/{ip}:80?force=true&"
            yield Request("PUT", path, {"labels": {"host": name}}, f"{name} {ip}:80")
            yield Request("DELETE", path, value=name)
            yield Request("DELETE", f"/v1/sites/apps/hosts/{name}?")
        elif subject == MAINTENANCE:
            yield Request("PUT", "/v1/sites/shop/maintenance?", {"exempt": [f"{ip}/32"]}, ip)
            yield Request("DELETE", "/v1/sites/shop/maintenance?")
        elif subject == PRIMARY:
            yield Request("PUT", "/v1/upstreams/db/primary?", {"backend": server}, server)
        else:
            # The drained server takes over, unless the abort is faster than the leader.
            for each in addresses:
                yield Request(
                    "POST", "/v1/deploys/shop?allow_shared=true&", {"addresses": [each], "steps": []}
                )
            if number % 4 == 0:
                yield Request("POST", "/v1/deploys/shop/abort?force=true&", {})


def primary_on(member: Instance) -> Any:
    """Return the primary that a member uses, as the admin API shows it."""
    return member.admin("/v1/upstreams/db").json()["primary"]


def states_on(member: Instance) -> dict[str, str]:
    """Return the state of each subject on a member, in the form of `SentCommand.value`."""
    hosts = member.admin("/v1/hosts").json()["hosts"]
    names = {site: [each["name"] for each in hosts if each["site"] == site] for site in ("shop", "apps")}
    allowed = [net for each in member.admin("/v1/status").json()["maintenance"] for net in each["exempt"]]
    deploy = member.admin("/v1/deploys/shop").json()
    return {
        HOST: " ".join(names["shop"]),
        HOST_BACKEND: " ".join([*names["apps"], *member.backends("apps")]),
        MAINTENANCE: " ".join(each.removesuffix("/32") for each in allowed),
        PRIMARY: primary_on(member)["address"] or "",
        DEPLOY: f"{deploy['id']} {STAGES.get(deploy['stage'], deploy['stage'])}" if "id" in deploy else "",
    }


class Operator(threading.Thread):
    """Sends the commands for one subject, each attempt to a random instance."""

    def __init__(self, subject: str, cluster: Cluster, addresses: Sequence[str], seed: int) -> None:
        super().__init__(name=f"operator of the {subject}", daemon=True)
        self.subject = subject
        self.sent: list[SentCommand] = []
        self.surprises: list[str] = []
        self.stopping = threading.Event()  # The current command is still completed.
        self.abandoned = threading.Event()
        self._endpoints = [each.admin_endpoint for each in cluster]
        self._requests = requests_for(subject, addresses)
        self._rng = random.Random(f"{seed} {subject}")

    def run(self) -> None:
        """Send commands until `stopping` is set."""
        while not self.stopping.wait(REST_SECONDS * self._rng.random()):
            request = next(self._requests)
            note = f"o{SUBJECTS.index(self.subject)}.{len(self.sent)}"
            self.sent.append(SentCommand(self.subject, note, request.value))
            self._send(request, self.sent[-1])

    def _send(self, request: Request, command: SentCommand) -> None:
        path, fields = f"{request.path}note={command.note}", {"Idempotency-Key": command.note}
        is_unsure = False
        while not self.abandoned.is_set():
            endpoint, response = self._rng.choice(self._endpoints), None
            with contextlib.suppress(OSError, http.client.HTTPException):
                response = ask(
                    endpoint, path, request.method, body=request.body, fields=fields, timeout=TRY_SECONDS
                )
            if response is None or response.status in (503, 504):
                is_unsure |= response is None or response.status == 504
                self.abandoned.wait(PAUSE_SECONDS)
                continue
            if response.status < 300:
                command.end, command.revision = End.OK, response.json()["revision"]
                return
            # The leader also changes these two subjects, and an instance may refuse a repetition itself.
            command.end = End.UNKNOWN if is_unsure else End.FAILED
            if self.subject not in (PRIMARY, DEPLOY) or response.status not in (404, 409):
                self.surprises.append(f"{command}: {response.status} {response.text}")
            return


class Operators:
    """One operator for each subject. The cluster's config must include `operators_config`."""

    def __init__(self, cluster: Cluster, backends: Sequence[Backend], seed: int) -> None:
        addresses = [each.address for each in backends]
        self._cluster = cluster
        self._operators = [Operator(subject, cluster, addresses, seed) for subject in SUBJECTS]
        path = f"/v1/upstreams/shop/backends/{addresses[0].replace('/', '%2F')}"
        until(lambda: cluster.leader().admin(path, "PATCH", body={"state": "draining"}).status == 200, path)

    def start(self) -> None:
        """Start all operators."""
        for operator in self._operators:
            operator.start()

    def stop(self) -> None:
        """Stop all operators without waiting for their commands."""
        for operator in self._operators:
            operator.stopping.set()
            operator.abandoned.set()

    def finish(self) -> None:
        """After faults have ended, wait for the last commands and for the leader's resulting changes."""
        for operator in self._operators:
            operator.stopping.set()
        for operator in self._operators:
            operator.join(WAIT_TIMEOUT_S)

        revisions = [command.revision for operator in self._operators for command in operator.sent]
        self._wait_until_routed(max(revisions, default=0))

        def is_settled() -> bool:
            primaries = [primary_on(each) for each in self._cluster]
            deploys = [each.admin("/v1/deploys/shop").json().get("stage") for each in self._cluster]
            is_agreed = all(each["open"] and not each["alone"] for each in primaries)
            return is_agreed and {"waiting", "draining"}.isdisjoint(deploys)

        until(is_settled, lambda: f"an open primary and the end of the deploy\n{self._cluster.log()}")

    def violations(self, events: Sequence[ReportedRevision]) -> list[str]:
        """Return the violations, after `finish`. `events` are all revisions up to the newest."""
        self._wait_until_routed(events[-1].revision)
        final = {each.name: states_on(each) for each in self._cluster}
        sent = [command for operator in self._operators for command in operator.sent]
        wrong = find_command_violations(sent, events, final)
        for operator in self._operators:
            wrong += operator.surprises
            if operator.is_alive() or not self.counts()[f"{operator.subject} commands"]:
                wrong.append(f"the {operator.name} has no response, or no command of it was accepted")
        return wrong

    def _wait_until_routed(self, revision: int) -> None:
        def uses_it(member: Instance) -> bool:
            return int(member.admin("/v1/upstreams/db").headers["X-Revision"]) >= revision

        self._cluster.wait_on_all(uses_it, f"revision {revision}")

    def counts(self) -> Counter[str]:
        """Return the number of accepted commands of each subject."""
        sent = (command for operator in self._operators for command in operator.sent)
        return Counter(f"{each.subject} commands" for each in sent if each.end is End.OK)
