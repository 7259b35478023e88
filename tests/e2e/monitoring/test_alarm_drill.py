"""A drill on three instances: each fault sends one message, its repair another, and routine work none."""

import http.client
import json
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from itertools import cycle, product
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from cli.harness import run
from harness.daemons.cluster import Cluster, Instance, running
from harness.daemons.daemon import Backend, free_ports
from harness.waiting import until
from harness.webhook import SECRET_PATH, Receiver
from lb.alarms.notifier import OUTBOX_FILE

pytestmark = pytest.mark.needs("root")

PROMISED_S = 30.0
PATIENCE_S = 150.0
QUIET_S = 600.0
CONFIG = """
[listener.web]
address = "127.0.0.1:{{port}}"
[listener.secure]
address = "127.0.0.1:${{TLS_PORT}}"
tls = {{ cert = "{pem}", key = "{pem}" }}
[route.app]
path = "/app"
upstream = "app"
[route.api]
path = "/api"
upstream = "api"
[upstream.app]
backends = {app}
health = {{ type = "tcp" }}
[upstream.api]
backends = {api}
"""


class Drill:
    """The cluster, its surroundings, and the faults. Each fault is repaired at the end of its block."""

    def __init__(self, workdir: Path, stack: ExitStack) -> None:
        self.receiver = stack.enter_context(Receiver())
        self.backends = [stack.enter_context(closing(Backend(str(each)))) for each in range(7)]
        self._pem = workdir / "site.pem"
        self._issue_certificate(days_left=60)
        addresses = [each.address for each in self.backends]
        config = CONFIG.format(pem=self._pem, app=addresses[:3], api=addresses[3:6]) + self.receiver.config
        self.cluster = Cluster(workdir, config)
        for each, port in zip(self.cluster, free_ports(3), strict=True):
            each.environ = {"TLS_PORT": str(port)}
            each.data_dir.mkdir(mode=0o700)
            subprocess.run(
                ["mount", "-t", "tmpfs", "-o", "size=48m,mode=700", "tmpfs", each.data_dir], check=True
            )
            stack.callback(subprocess.run, ["umount", "-l", str(each.data_dir)], check=True)
        stack.enter_context(running(self.cluster))

    @contextmanager
    def traffic(self, per_second: float, names: str = "abc") -> Iterator[None]:
        """Send this many requests to each upstream, spread over the instances with these `names`."""
        stopped = threading.Event()

        def send() -> None:
            for name, path in cycle(product(names, ("/app", "/api"))):
                if stopped.wait(0.5 / per_second):
                    return
                with suppress(OSError, http.client.HTTPException):
                    self.cluster[name].ask(path)

        thread = threading.Thread(target=send)
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()

    @contextmanager
    def failing_backend(self) -> Iterator[str]:
        self.backends[0].status = "500 Internal Server Error"
        yield "backend-failing"
        self.backends[0].status = "200 OK"

    @contextmanager
    def slow_backend(self) -> Iterator[str]:
        self.backends[3].delay_s = 2.0
        yield "backend-slow"
        self.backends[3].delay_s = 0.0

    @contextmanager
    def dead_leader(self) -> Iterator[str]:
        self.cluster.wait_on_all(has_no_pending_notice, "no message that a new leader would repeat")
        self.cluster.leader().end()
        yield "member-down"
        self.cluster.restore_all()

    @contextmanager
    def full_disk(self) -> Iterator[str]:
        filler = self.cluster.followers()[0].data_dir / "filler"
        with pytest.raises(OSError, match="No space"):
            filler.write_bytes(bytes(48 << 20))
        yield "disk-full"
        filler.unlink()

    @contextmanager
    def expiring_certificate(self) -> Iterator[str]:
        self._issue_certificate(days_left=2)
        yield "certificate-expiring"
        self._issue_certificate(days_left=60)

    @contextmanager
    def address_without_holder(self) -> Iterator[str]:
        self.reload('virtual_addresses = ["192.0.2.100"]')
        yield "address-no-holder"
        self.reload()

    def reload(self, cluster_keys: str = "", tables: str = "") -> None:
        for each in self.cluster:
            each.configure(self.cluster.config + tables, self.cluster.members, more=cluster_keys)
            assert each.admin("/v1/config/reload", "POST").status == 200

    def expect(self, state: str, alarms: list[str]) -> None:
        """Wait until exactly these alarms were received with this state."""
        until(
            lambda: len(self.receiver.alarms(state)) >= len(alarms),
            lambda: f"{alarms} {state}, but got {self.receiver.alarms(state)}\n{self.cluster.log()}",
            PATIENCE_S,
        )
        assert self.receiver.alarms(state) == sorted(alarms), self.cluster.log()

    def _issue_certificate(self, days_left: int) -> None:
        key, end = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC) + timedelta(days_left)
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "drill.example")])
        builder = x509.CertificateBuilder(name, name, key.public_key(), days_left, end - timedelta(90), end)
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("drill.example")]), False)
        secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        draft = self._pem.with_suffix(".new")
        draft.touch(0o600)
        draft.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM) + secret)
        draft.replace(self._pem)


FAULTS = (
    Drill.address_without_holder,
    Drill.expiring_certificate,
    Drill.dead_leader,
    Drill.full_disk,
    Drill.slow_backend,
    Drill.failing_backend,
)


@pytest.fixture
def drill(tmp_path: Path) -> Iterator[Drill]:
    with ExitStack() as stack:
        yield Drill(tmp_path, stack)


def has_no_pending_notice(instance: Instance) -> bool:
    path = instance.data_dir / OUTBOX_FILE
    return not path.exists() or all(each["is_done"] for each in json.loads(path.read_text()))


def exit_status(instance: Instance, *words: str) -> int:
    return run(*words, LB_ADMIN=f"127.0.0.1:{instance.admin_port}").exit_code


@pytest.mark.heavy
@pytest.mark.timeout(400)
def test_simultaneous_faults_are_each_reported_once(drill: Drill) -> None:
    with drill.traffic(per_second=10):
        with ExitStack() as faults:
            alarms = [faults.enter_context(fault(drill)) for fault in FAULTS]
            drill.expect("started", alarms)
            assert exit_status(drill.cluster.leader(), "status", "--fail-on-alarm") == 1
        drill.expect("ended", alarms)

    assert drill.receiver.alarms("started") == sorted(alarms)
    log = "".join(each.log() for each in drill.cluster)
    assert all(f"alarm {name} {verb}" in log for name in alarms for verb in ("started", "ended"))
    assert SECRET_PATH not in log


@pytest.mark.long("waits for twelve messages, one after another")
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("names", ["abc", "b"], ids=["spread", "concentrated"])
def test_each_fault_of_a_quiet_site_is_reported_in_time(drill: Drill, names: str) -> None:
    delays: dict[str, float] = {}
    with drill.traffic(per_second=2, names=names):
        for fault in FAULTS:
            began = time.monotonic()
            with fault(drill) as alarm:
                drill.expect("started", [*delays, alarm])
                delays[alarm] = round(time.monotonic() - began, 1)
                threading.Event().wait(PROMISED_S if alarm.startswith("backend") else 0)  # It could flap.
                assert alarm not in drill.receiver.alarms("ended")
                repaired = time.monotonic()
            drill.expect("ended", [*delays])
            end_s = round(time.monotonic() - repaired, 1)
            print(f"{alarm}: sent after {delays[alarm]} s, and its end after {end_s} s")

    assert len(drill.receiver.messages) == 2 * len(FAULTS)
    assert max(delays.values()) <= PROMISED_S, delays


@pytest.mark.long("listens for ten minutes")
@pytest.mark.timeout(1200)
def test_routine_work_sends_nothing(drill: Drill) -> None:
    end = time.monotonic() + QUIET_S
    with drill.traffic(per_second=2):
        for number in range(3):
            drill.reload(tables=f'[route.new]\npath = "/{number}"\nupstream = "api"')
        new_version = drill.backends[6].address
        assert exit_status(drill.cluster["a"], "deploy", "app", new_version, "--step-time", "10s") == 0
        for old in drill.backends[:3]:
            old.close()
        for each in drill.cluster:
            assert each.stop() == 0
            threading.Event().wait(PROMISED_S)  # As long as a reboot.
            drill.cluster.restore_all()
        assert drill.cluster["b"].admin("/v1/upgrade", "POST", timeout=PATIENCE_S).json()["upgrading"]
        drill.cluster["b"].wait_upgraded()
        threading.Event().wait(end - time.monotonic())

    assert drill.receiver.messages == []
    assert exit_status(drill.cluster["a"], "notify", "test") == 0
    assert drill.receiver.alarms("occurred") == ["test"]
