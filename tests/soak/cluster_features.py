"""
A shared rate limit, disk caches, a learner and zones, for the cluster soak test and the day in production.

Clients use every member throughout a run, and these statements must hold:

- Shared limit: a client within the rate gets no 429, and one that has used its burst on one member is refused
  by all others. The latter is checked between faults.
- Disk cache: every byte belongs to the version that the ETag names, and no member serves a version after it
  has confirmed the purge. Every member has hits, and uses its disk within the limit.
- Learner: no member ever counts it as a voter, even while a voter is missing.
- Zones: every member sends most of its requests to the backend in its own zone. At the end, it knows the
  zones of all members, and reports that the quorum depends on none of them.
"""

import http.client
import re
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from random import Random

from e2e.faults.test_joint_faults import Files, content
from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, HttpResponse, ask, until
from harness.wire.proxy import Origin
from soak.netns import NETWORK, ip

PORT = 8081
LEARNER = "l"  # The name of the learner, which follows the voters.
INSTANCE = 'cache_dir = "cache"'  # For [instance]. The soak test fills the disk of the data_dir.
ZONES = {
    "east": f"{NETWORK}.251",
    "west": f"{NETWORK}.252",
    "north": f"{NETWORK}.253",
}  # With their backends.
BACKEND_DELAY_S = 0.1  # Far above the machine's jitter, so that no backend seems slower than the others.
LOCAL_SHARE_MIN = 0.55  # Without zones, it is a third.
SAMPLES_MIN = 50  # Downloads, and requests to the zones' backends, for each member.
DISK_BYTES = 8 * 2**20
# All are large enough for the disk. Together they exceed it, and the first ones are the most popular.
PATHS = [f"/files/large/{number}" for number in range(40)]
POPULAR_PATHS = PATHS[:4]
BURST, MARKER_BURST = 5, 1000
PAUSE_S = 0.5  # Between two requests of a client. The limit of /polite allows twice as many.
PURGE_TIMEOUT_S = 3.0
CONFIG = """
[zones]
{zones}

[cache]
disk = "{disk}B"

[listener.features]
address = "0.0.0.0:{port}"
trusted_proxies = "{network}.0/24"

[upstream.zoned]
backends = {backends}

[upstream.files]
backends = "{files}"

[route.zoned]
listener = "features"
path = "/zoned"
upstream = "zoned"

[route.files]
listener = "features"
path = "/files/"
upstream = "files"
cache = true

[route.polite]
listener = "features"
path = "/polite"
respond.status = 204
plugins = {{ use = "rate_limit", rate = "4/s", burst = {burst} }}

[route.limited]
listener = "features"
path = "/limited"
respond.status = 204
plugins = {{ use = "rate_limit", rate = "1/h", burst = {burst} }}

[route.marker]
listener = "features"
path = "/marker"
respond.status = 204
plugins = {{ use = "rate_limit", rate = "1/h", burst = {marker_burst}, send_headers = "always" }}
"""


@dataclass
class Tally:
    """What the clients have received from one member, and its `lb_cache_disk_bytes` at the end."""

    downloads: int = 0
    hits: int = 0
    zoned: int = 0
    local: int = 0
    polite: int = 0
    disk_bytes: float = 0.0


def check_download(path: str, etag: str, body: bytes, oldest: int) -> str:
    """Return what is wrong with a file, or "". The versions below `oldest` have a confirmed purge."""
    version = int(etag.strip('"'))
    if version < oldest:
        return f"the purged version {version} of {path} has returned"
    return "" if body == content(path, version) else f"version {version} of {path} has wrong bytes"


def check_tallies(tallies: Mapping[str, Tally]) -> list[str]:
    """Return the problems in each member's figures. Too few requests prove nothing, so they are one too."""
    problems = []
    for name, each in tallies.items():
        if min(each.downloads, each.zoned) < SAMPLES_MIN or not each.polite:
            problems.append(f"{name} has served too few requests: {each}")
        if not each.hits:
            problems.append(f"{name} has served no file from its cache")
        if not 0 < each.disk_bytes <= DISK_BYTES:
            problems.append(f"{name} has {each.disk_bytes:.0f} bytes in a disk cache of {DISK_BYTES}")
        if each.local < LOCAL_SHARE_MIN * each.zoned:
            problems.append(f"{name} has kept only {each.local} of {each.zoned} requests in its zone")
    return problems


class ClusterFeatures:
    """
    The features' backends, which run on the members' bridge until `stack` closes, and their clients.

    Args:
        names: The members, in the order in which they get their network namespaces.
        has_outages: Whether members may be down. Otherwise a failed connection is a problem.

    Attributes:
        config: The tables that each member needs.
        problems: The violations so far.
        checks: The number of confirmed purges, and of checks of the shared limit.
    """

    def __init__(self, stack: ExitStack, names: Sequence[str], seed: int, *, has_outages: bool) -> None:
        self.problems: list[str] = []
        self.checks: Counter[str] = Counter()
        self._rng, self._has_outages = Random(seed), has_outages
        self._zones = {name: [*ZONES][number % len(ZONES)] for number, name in enumerate(names)}
        self._tallies = {name: Tally() for name in names}
        self._oldest: Counter[tuple[str, str]] = Counter()  # The oldest valid version, by member and path.
        self._clients = (f"172.16.{number >> 8}.{number & 255}" for number in count(1))
        self._files = Files()
        backends, networks = [], {zone: [address] for zone, address in ZONES.items()}
        for zone, address in ZONES.items():
            ip("address", "replace", f"{address}/24", "dev", "switch")
            backends.append(stack.enter_context(closing(Backend(zone, address))))
            backends[-1].delay_s = BACKEND_DELAY_S
        for number, name in enumerate(names, 1):
            networks[self._zones[name]].append(f"{NETWORK}.{number}")
        self.config = CONFIG.format(
            zones="\n".join(f"{zone} = {addresses}" for zone, addresses in networks.items()),
            backends=[each.address for each in backends],
            files=stack.enter_context(Origin(self._files, ZONES["east"])).address,
            disk=DISK_BYTES,
            port=PORT,
            network=NETWORK,
            burst=BURST,
            marker_burst=MARKER_BURST,
        )

    @contextmanager
    def in_use(self, cluster: Cluster) -> Iterator[None]:
        """Run the clients during the block, and then check their figures. All members must run by then."""
        over = threading.Event()

        def keep_asking(
            request: Callable[[Instance, Random], str], members: list[Instance], seed: float
        ) -> None:
            rng = Random(seed)
            while not over.wait(PAUSE_S):
                member = rng.choice(members)
                try:
                    problem = request(member, rng)
                except (OSError, http.client.HTTPException) as error:
                    problem = "" if self._has_outages else repr(error)
                except Exception as error:  # The thread's death would go unnoticed.
                    problem = repr(error)
                if problem:
                    self.problems.append(f"{member.name}: {problem}")

        clients = [(request, [each]) for request in (self._download, self._ask_zone) for each in cluster]
        clients += [(self._keep_to_the_rate, [*cluster]), (self._watch_learner, [*cluster])]
        with ExitStack() as stack:
            for request, members in clients:
                thread = threading.Thread(target=keep_asking, args=(request, members, self._rng.random()))
                thread.start()
                stack.callback(thread.join)
            stack.callback(over.set)
            yield
            for member in cluster:
                with suppress(AssertionError):  # `check_tallies` reports it.
                    until(partial(self._measure_disk, member), "a file on the disk")
                try:
                    until(partial(self._knows_the_zones, member), f"{member.name} to know all zones")
                except AssertionError as error:
                    self.problems.append(str(error))
        self.problems += check_tallies(self._tallies)
        self.problems += [
            f"no {what} was checked" for what in ("purge", "shared limit") if not self.checks[what]
        ]

    def report(self) -> str:
        """Return the figures of all members together."""
        tallies = self._tallies.values()
        return (
            f"{sum(each.hits for each in tallies):,} hits in {sum(each.downloads for each in tallies):,} "
            f"downloads, {self.checks['purge']} purges, {self.checks['shared limit']} checks of the shared "
            f"limit, {sum(each.local for each in tallies):,} of {sum(each.zoned for each in tallies):,} "
            "requests in their zone"
        )

    def replace_and_purge_file(self, desk: Instance) -> set[str]:
        """Change a popular file, and purge it through `desk`. Return the members that have confirmed that."""
        path = self._rng.choice(POPULAR_PATHS)
        self._files.versions[path] += 1
        timeout_s = PURGE_TIMEOUT_S if self._has_outages else WAIT_TIMEOUT_S
        try:
            reply = desk.admin("/v1/cache/purges?wait=all", "POST", body={"path": path}, timeout=timeout_s)
        except OSError, http.client.HTTPException:
            return set()
        if reply.status >= 300:
            return set()
        confirmed = set(self._tallies).difference(reply.json()["behind"], reply.json()["unreachable"])
        for name in confirmed:
            self._oldest[name, path] = self._files.versions[path]
        self.checks["purge"] += 1
        return confirmed

    def check_shared_limit(self, cluster: Cluster, sender: Instance) -> None:
        """Let a new client use its burst on `sender`, and then try the others. No fault may be active."""
        others = [each for each in cluster if each is not sender]

        def admitted(member: Instance) -> int:
            return sum(self._ask(member, "/limited", client).status != 429 for _ in range(BURST + 1))

        def wait_for_counts() -> None:
            for each in others:
                until(self._has_count_arrived(sender, each), f"{sender.name}'s counts to reach {each.name}")

        client = next(self._clients)
        try:
            wait_for_counts()  # The members may still be reconnecting.
            found = {sender.name: admitted(sender)}
            wait_for_counts()
        except AssertionError as error:
            self.problems.append(str(error))
            return
        found |= {each.name: admitted(each) for each in others}
        if found != {sender.name: BURST} | {each.name: 0 for each in others}:
            self.problems.append(f"with a shared burst of {BURST}, the members have admitted {found}")
        self.checks["shared limit"] += 1

    def _has_count_arrived(self, sender: Instance, receiver: Instance) -> Callable[[], bool]:
        """Return a condition that holds once a count that is sent from now on has arrived."""
        client, calls = next(self._clients), count(1)

        def is_charged() -> bool:
            self._ask(sender, "/marker", client)
            remaining = re.findall(r"\br=(\d+)", self._ask(receiver, "/marker", client).headers["RateLimit"])
            return int(remaining[0]) < MARKER_BURST - next(calls)

        return is_charged

    def _ask(self, member: Instance, path: str, client: str = "192.0.2.1") -> HttpResponse:
        host = member.peer_address.partition(":")[0]
        timeout_s = 5.0 if self._has_outages else WAIT_TIMEOUT_S
        return ask(PORT, path, host=host, fields={"X-Forwarded-For": client}, timeout=timeout_s)

    def _knows_the_zones(self, member: Instance) -> bool:
        view = member.cluster_view()
        zones = {each["name"]: each["zone"] for each in view["members"]}
        return zones == self._zones and not view["placement_warnings"]

    def _measure_disk(self, member: Instance) -> float:
        sizes = re.findall(r"^lb_cache_disk_bytes (\S+)$", member.admin("/metrics").text, re.MULTILINE)
        self._tallies[member.name].disk_bytes = sum(map(float, sizes))
        return self._tallies[member.name].disk_bytes

    # Each client sends one request to a member, and returns what is wrong with the response, or "".

    def _download(self, member: Instance, rng: Random) -> str:
        path = rng.choice(rng.choice([POPULAR_PATHS, PATHS]))
        oldest, tally = self._oldest[member.name, path], self._tallies[member.name]
        reply = self._ask(member, path)
        if reply.status != 200:
            return f"{path} got status {reply.status}"
        tally.downloads += 1
        tally.hits += "; hit" in reply.headers.get("Cache-Status", "")
        return check_download(path, reply.headers["ETag"], reply.body, oldest)

    def _ask_zone(self, member: Instance, _: Random) -> str:
        reply, tally = self._ask(member, "/zoned"), self._tallies[member.name]
        tally.zoned += 1
        tally.local += reply.text == self._zones[member.name]
        return "" if reply.status == 200 else f"/zoned got status {reply.status}"

    def _keep_to_the_rate(self, member: Instance, _: Random) -> str:
        status = self._ask(member, "/polite").status
        self._tallies[member.name].polite += 1
        return "" if status == 204 else f"a client within the rate got status {status}"

    def _watch_learner(self, member: Instance, _: Random) -> str:
        members = member.admin("/v1/cluster", timeout=WAIT_TIMEOUT_S / 4).json().get("members", [])
        has_vote = any((each["name"], each["role"]) == (LEARNER, "voter") for each in members)
        return "it counts the learner as a voter" if has_vote else ""
