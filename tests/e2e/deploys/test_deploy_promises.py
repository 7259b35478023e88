"""The promises of `lb deploy`, in seeded scenarios with real daemons. See `harness.deploy_scenarios`."""

import http.client
import itertools
import random
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest
from click.testing import Result

from chaos.proxy import Proxy
from e2e.conftest import config_of
from e2e.deploys.test_deploy import PATH, run_lb
from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import BREATH, TOKEN, WAIT_TIMEOUT_S, Backend, connection_to, until
from harness.deploy_scenarios import (
    DRAINING,
    ENDED,
    MEMBERS,
    SILENT,
    STATUSES,
    Event,
    Observations,
    Response,
    Scenario,
    check_clients,
    check_exit,
    draw_scenario,
    progress,
)
from lb.cli.traffic import deploy
from lb.errors import ExitCode

LONG_SEEDS = 24
DEPLOY_TIMEOUT_S = 120.0
HEALTH = 'health = { path = "/healthz", interval = "1s", timeout = "30s" }'
STICKY = 'plugins = [{ use = "sticky", secret = "0123456789abcdef0123" }]\n'


class Play:
    """One scenario on a running cluster."""

    def __init__(self, scenario: Scenario, workdir: Path, stack: ExitStack) -> None:
        self.scenario, self.workdir = scenario, workdir
        self.seen = Observations()
        self.backends = {name: stack.enter_context(closing(Backend(name))) for name in ("old", "new")}
        for each in self.backends.values():
            each.status = "200 OK\r\nCache-Control: max-age=600"
        if scenario.release != "good":
            self.backends["new"].status = f"{STATUSES[scenario.release]} Broken"
        if scenario.release == "dead":
            self.backends["new"].close()
        self.network = stack.enter_context(closing(Proxy(workdir)))
        self.cluster = Cluster(workdir, self.config(("old",)), MEMBERS, network=self.network, token=TOKEN)
        stack.callback(self.cluster.end)
        for member in self.cluster:
            member.environ["WEB_PORT"] = str(member.port)
        leader, followers = self.cluster.start().leader(), self.cluster.followers()
        self.victim, self.bystander = leader if scenario.victim_leads else followers[0], followers[1]
        self.fault = ""
        self.is_edit_late = False  # A config may have changed after the deploy, and so overrule its outcome.

    def config(self, listed: tuple[str, ...]) -> str:
        sticky = STICKY if self.scenario.is_sticky else ""
        cache = "cache = true\n" if self.scenario.is_cached else ""
        return (
            config_of([self.backends[each] for each in listed], HEALTH)
            + f'[route.page]\npath = "/page"\nupstream = "app"\n{sticky}{cache}'
            + f'[route.rest]\nupstream = "app"\n{sticky}'
        )

    def progress(self) -> int:
        data = self.bystander.admin(PATH).json()
        return progress(data["stage"], data["percentage"])

    def wait_for(self, goal: int) -> None:
        until(lambda: self.progress() >= goal, lambda: self.bystander.admin(PATH).text, DEPLOY_TIMEOUT_S)

    def is_serving(self, member: Instance) -> bool:
        return member is not self.victim or self.fault not in ("kill", "stop")

    @contextmanager
    def traffic(self) -> Iterator[None]:
        stopping = threading.Event()
        thread = threading.Thread(target=self._send_requests, args=(stopping,))
        thread.start()
        try:
            yield
        finally:
            stopping.set()
            thread.join(WAIT_TIMEOUT_S)

    def _send_requests(self, stopping: threading.Event) -> None:
        rng, cookies = random.Random(self.scenario.seed), dict[int, str]()
        while self.scenario.clients and not stopping.wait(2 * BREATH):
            client = rng.randrange(self.scenario.clients)
            member = self.cluster[MEMBERS[client % len(MEMBERS)]]
            member = member if self.is_serving(member) else self.bystander
            fields = {"X-User": str(client)}
            if client in cookies:
                fields["Cookie"] = cookies[client]
            try:
                response = member.ask(rng.choice(("/page", "/")), fields=fields)
            except (OSError, http.client.HTTPException) as error:
                if self.is_serving(member):
                    self.seen.responses[client, member.name].append(Response(repr(error), 0))
                continue
            if cookie := response.headers.get("Set-Cookie"):
                cookies[client] = cookie.partition(";")[0]
            self.seen.responses[client, member.name].append(Response(response.text, response.status))

    def perform(self, event: Event) -> None:
        member = self.victim if event.target == "victim" else self.bystander
        if event.action != "recover" and (self.progress() == ENDED or not self.is_serving(member)):
            return
        match event.action:
            case "reload" | "rollout" | "share":
                self._edit_config(event, member)
            case "upgrade":
                assert run_lb(member, "upgrade").exit_code == ExitCode.OK
                member.wait_upgraded()
            case "abort":
                self._wait_for_quorum()
                if run_lb(member, "deploy", "app", "--abort").exit_code != ExitCode.OK:
                    assert self.progress() >= DRAINING, f"no rollback was possible: {self.scenario}"
                    return
            case "recover":
                self._recover()
            case fault:
                self._inject(fault)
        self.seen.done.add(event.action)

    def _wait_for_quorum(self) -> None:
        query = "/v1/upstreams/app?consistent=true"
        until(lambda: self.bystander.admin(query).status == 200, "a quorum")

    def _edit_config(self, event: Event, member: Instance) -> None:
        self._wait_for_quorum()
        if event.action == "rollout":
            # The members share the file, but not the port of their listener.
            path = self.workdir / "rollout.toml"
            path.write_text(self.config(event.listed).replace("{port}", "${WEB_PORT}"))
            words = ["rollout", "apply", str(path)]
        else:
            other = f'[upstream.other]\nbackends = ["{self.backends["old"].address}"]\n'
            other += '[route.other]\npath = "/other"\nupstream = "other"\n'
            text = self.config(event.listed) if event.listed else self.config(("old",)) + other
            member.configure(text, self.cluster.members)
            # A route with a copy of the list leaves the deploy, which a reload refuses by default.
            words = ["reload"] if event.listed else ["reload", "--force"]
        # A rollout is aborted until the leader has noticed a fault.
        accepted = (ExitCode.OK, ExitCode.UNCONFIRMED)
        until(lambda: run_lb(member, *words).exit_code in accepted, lambda: run_lb(member, *words).output)
        self.is_edit_late |= self.progress() == ENDED

    def _inject(self, fault: str) -> None:
        self.seen.witnesses.remove(self.victim.name)
        self.fault = fault
        if fault == "cut off":
            self.network.isolate(self.victim.name, set(MEMBERS) - {self.victim.name})
            return
        if fault == "stop":
            assert run_lb(self.victim, "stop").exit_code == ExitCode.OK
        self.victim.end()

    def _recover(self) -> None:
        self.network.heal()
        if not self.is_serving(self.victim):
            self.victim.start()
        self.fault = ""
        self.cluster.wait_formed()

    def check_command(self) -> None:
        """Run `lb deploy --follow`, and compare what it says with what the members then do."""
        silent = [self.victim.name] if self.fault in SILENT else []
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(deploy, "REPORTS_WAIT_S", WAIT_TIMEOUT_S)
            if silent:
                # A round of reports can miss a stalled member, so repeat it until none is missed.
                patch.setattr(deploy, "REPORTS_WAIT_S", 0.0)
                healthy = [f"{name} (" for name in MEMBERS if name not in silent]

                def follow() -> Result | None:
                    result = run_lb(self.bystander, "deploy", "app", "--follow")
                    return None if any(each in result.stderr for each in healthy) else result

                result = until(follow, "the reports of the other members")
            else:
                result = run_lb(self.bystander, "deploy", "app", "--follow")
        in_use = {each.name: self._versions_in_use(each) for each in self.cluster if self.is_serving(each)}
        if not self.is_edit_late:
            check_exit(self.scenario, self.seen, result.exit_code, result.output, in_use, silent)

    def _versions_in_use(self, member: Instance) -> set[str]:
        requests = itertools.product(("/page", "/"), "12345")
        found = {member.ask(path, fields={"X-User": user}).text for path, user in requests}
        return found | ({"shared"} if "old" not in found and member.ask("/other").text == "old" else set())


def is_playable(scenario: Scenario) -> bool:
    """Whether real daemons can play it. Only damage halts one, and only an operator ends a shared drain."""
    return not scenario.has("halt") and not (scenario.has("share") and scenario.release == "good")


def is_for_ci(scenario: Scenario) -> bool:
    """Whether it covers what the model replaces, and ends without waiting for an extended step."""
    actions = [each.action for each in scenario.events]
    return (
        (scenario.release, scenario.clients, scenario.is_cached) == ("good", 3, True)
        and (scenario.victim_leads and not scenario.is_sticky)
        and actions == ["reload", "cut off", "recover"]
        and scenario.events[-1].at == ENDED
    )


def scenarios() -> Iterator[Scenario]:
    return filter(is_playable, map(draw_scenario, itertools.count()))


@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(next(filter(is_for_ci, scenarios())), id="short"),
        *(
            pytest.param(each, id=f"seed {each.seed}", marks=pytest.mark.long("only varies the scenario"))
            for each in itertools.islice(scenarios(), LONG_SEEDS)
        ),
    ],
)
def test_a_deploy_keeps_its_promises(scenario: Scenario, tmp_path: Path) -> None:
    with ExitStack() as stack:
        play = Play(scenario, tmp_path, stack)
        old, new = play.backends.values()
        held = stack.enter_context(closing(connection_to(play.bystander.port, DEPLOY_TIMEOUT_S)))
        if scenario.clients:  # This request keeps the drain from ending before its events have happened.
            held.request("GET", "/hold")
            assert old.holding.wait(WAIT_TIMEOUT_S)
        options = ["--step-time=2s", "--by=header:X-User", "--no-wait"]
        options += ["--health-timeout=5s"] if scenario.release == "dead" else []

        with play.traffic():
            assert run_lb(play.bystander, "deploy", "app", new.address, *options).exit_code == ExitCode.OK
            for event in (each for each in scenario.events if each.at < ENDED):
                play.wait_for(event.at)
                play.perform(event)
            old.hold.set()
            play.wait_for(ENDED)
        play.check_command()
        if play.fault and scenario.has("recover"):
            play.perform(Event(ENDED, "recover", "victim"))
            play.check_command()

        if not play.is_edit_late:
            has_taken_over = play.bystander.admin(PATH).json()["stage"] == "succeeded"
            check_clients(scenario, play.seen, has_taken_over=has_taken_over)
