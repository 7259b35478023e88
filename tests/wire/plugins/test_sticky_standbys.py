"""sticky: a client sticks to each standby that serves it, and then returns to its own backend."""

import re
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace

import pytest

from harness.wire.cache import ask, body, install_builtin
from lb.balance.outlier import Ejection
from lb.model import Endpoint, Upstream
from wire.backends.test_failover import MAIN, STANDBY, Chain, chain, named

SETTINGS = {"secret": ["0123456789abcdef" * 2]}
REGULAR, BACKUPS, SECOND, THIRD = "abc", "klm", "stu", "xyz"
VISITS = 4  # More than a pool has backends, so that a balancer would choose another one.


class Client:
    """A client with a cookie."""

    header, pattern = "Cookie", rb"(?i)set-cookie: ([^;]+)"

    def __init__(self, tiers: Chain, value: str = "") -> None:
        self._tiers = tiers
        self.value = value
        self.updates = 0

    def visit(self) -> str:
        received = ask(self._tiers.proxy, "/", *([f"{self.header}: {self.value}"] if self.value else []))
        for value in re.findall(self.pattern, received):
            self.value = value.decode()
            self.updates += 1
        return body(received).decode()

    def backend(self) -> str:
        """Return the one backend that serves several requests."""
        (name,) = {self.visit() for _ in range(VISITS)}
        return name


class SessionClient(Client):
    """A client that repeats the last session ID that it has received."""

    header, pattern = "Mcp-Session-Id", rb"(?i)mcp-session-id: (\S+)"


def pool(stack: ExitStack, names: str, *, backup: bool = False) -> list[Endpoint]:
    return [replace(named(stack, each, b"Mcp-Session-Id: 5f"), backup=backup) for each in names]


@pytest.fixture
def tiers() -> Iterator[Chain]:
    with ExitStack() as stack:
        first = [*pool(stack, REGULAR), *pool(stack, BACKUPS, backup=True)]
        third = Upstream("sorry", checked=True)
        with chain((MAIN, first), (STANDBY, pool(stack, SECOND)), (third, pool(stack, THIRD))) as made:
            install_builtin(made.proxy, "sticky", SETTINGS)
            yield made


@pytest.mark.parametrize("kind", [Client, SessionClient])
@pytest.mark.parametrize("ejection", [None, Ejection(0.0, 1e12, 1, "connect", 0)], ids=["down", "ejected"])
def test_clients_return_through_every_level(
    tiers: Chain, kind: type[Client], ejection: Ejection | None
) -> None:
    clients = [kind(tiers) for _ in range(VISITS)]
    outages = ["", REGULAR, REGULAR + BACKUPS, REGULAR + BACKUPS + SECOND]
    seen = {}
    for down, serving in zip(outages, (REGULAR, BACKUPS, SECOND, THIRD), strict=True):
        tiers.set_down(*down, ejection=ejection)
        seen[down] = [(each.backend(), each.value) for each in clients]
        assert all(name in serving for name, _ in seen[down])

    for down in reversed(outages):
        tiers.set_down(*down, ejection=ejection)
        assert [(each.backend(), each.value) for each in reversed(clients)] == seen[down][::-1]


def test_the_first_backend_to_recover_does_not_keep_the_clients_of_the_others(tiers: Chain) -> None:
    client = Client(tiers)
    own = client.backend()
    tiers.set_down(*REGULAR, *BACKUPS)
    client.visit()

    tiers.set_down(own)
    assert client.backend() in REGULAR
    tiers.set_down()

    assert client.backend() == own


def test_a_client_that_arrives_in_an_outage_gets_its_own_backend_afterwards(tiers: Chain) -> None:
    tiers.set_down(*REGULAR, *BACKUPS)
    client = Client(tiers)
    assert client.backend() in SECOND

    tiers.set_down()

    assert client.backend() in REGULAR
    assert (client.updates, "~" in client.value) == (2, False)


def test_without_a_standby_in_between_a_client_stays_on_its_new_backend(tiers: Chain) -> None:
    client = Client(tiers)
    tiers.set_down(client.backend())
    new = client.backend()

    tiers.set_down()

    assert client.backend() == new


def test_a_single_token_for_a_standby_is_honoured_until_the_first_tier_recovers(tiers: Chain) -> None:
    tiers.set_down(*REGULAR, *BACKUPS)
    client = Client(tiers)
    standby = client.backend()
    client.value = client.value.replace("~", "")
    assert client.backend() == standby

    tiers.set_down(*REGULAR, *BACKUPS, standby)
    client.visit()
    tiers.set_down()

    assert client.backend() in REGULAR


@pytest.mark.parametrize("value", ["<script>", "~" * 500, "a b~c,d~" + "A" * 25])
def test_a_response_repeats_nothing_but_tokens(tiers: Chain, value: str) -> None:
    tiers.set_down(*REGULAR, *BACKUPS)
    client = Client(tiers, f"lb_sticky={value}")

    client.visit()

    assert re.fullmatch(r"lb_sticky=~~~[\w-]{24}", client.value)
