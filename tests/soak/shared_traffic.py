"""Traffic through every member of the cluster soak test, so that they share their load during the faults."""

import http.client
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress

from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import Backend, ask
from soak.netns import NETWORK, ip

ADDRESS = f"{NETWORK}.254"  # Members share no load for loopback addresses.
PORT = 8080
REST_SECONDS = 0.2


@contextmanager
def shared_upstream() -> Iterator[str]:
    """Run two backends on the members' bridge, and yield the tables that lead to them."""
    ip("address", "replace", f"{ADDRESS}/24", "dev", "switch")
    ip("neighbour", "flush", "dev", "switch")  # The previous cluster had the same addresses.
    with closing(Backend("a", ADDRESS)) as a, closing(Backend("b", ADDRESS)) as b:
        a.delay_s = b.delay_s = 0.3
        yield (
            f'[listener.shared]\naddress = "0.0.0.0:{PORT}"\nupstream = "shared"\n'
            f'[upstream.shared]\nbackends = ["{a.address}", "{b.address}"]\n'
        )


@contextmanager
def shared_traffic(cluster: Cluster) -> Iterator[Counter[int]]:
    """Send requests to each member, and count the statuses. All must share their load before and after."""
    statuses: Counter[int] = Counter()
    over = threading.Event()

    def send(member: Instance) -> None:
        while not over.wait(REST_SECONDS):
            with suppress(OSError, http.client.HTTPException):  # The member may be down.
                status = ask(PORT, host=member.peer_address.partition(":")[0], timeout=5.0).status
                statuses[status] += 1

    def uses_all_others(member: Instance) -> bool:
        return {member.name, *member.admin("/v1/status").json()["load_from"]} == set(cluster.members)

    with ExitStack() as stack:
        for member in cluster:
            thread = threading.Thread(target=send, args=(member,))
            thread.start()
            stack.callback(thread.join)
        stack.callback(over.set)
        cluster.wait_on_all(uses_all_others, "load sharing before the faults")
        yield statuses
        cluster.wait_on_all(uses_all_others, "load sharing after the faults")
