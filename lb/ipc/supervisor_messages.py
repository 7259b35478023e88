"""
The messages between the supervisor and its children, which travel on a `Channel`.

A child is controlled only by these messages and by the closing of its channel. Some of them are also
part of the upgrade protocol, which restricts how they may change; see `lb.supervisor.handover`.
"""

from dataclasses import field

from lb.ipc.message import Message
from lb.telemetry.daemon_log import LogSettings

TRANSFERS_MAX_S = 6 * 3600.0  # How long uploads and downloads may continue on the workers of an upgrade.

# From every child


class Hello(Message):
    """A child's first message. It must never change, because it is how another build is detected."""

    build: str


class Heartbeat(Message):
    """The child is responsive. `probed` means that a readiness probe arrived since the last one."""

    probed: bool


class CannotTakeOver(Message):
    """The new version of an upgrade cannot use the config, so the upgrade must be rolled back."""

    reason: str


# From a worker


class Serving(Message):
    """A config snapshot is loaded, and its listeners are open."""


# From the controller


class Preload(Message):
    """The built-in plugins of the config, and their libraries, which workers share if they are forked."""

    plugins: tuple[str, ...] = ()
    libraries: tuple[str, ...] = ()


class Settings(Message):
    """The settings that are not in the config snapshot. The supervisor passes them on to the workers."""

    workers: int
    shutdown_delay_s: float
    drain_timeout_s: float
    log: LogSettings
    quic_reset_key: str = field(default="", repr=False)  # It is hexadecimal, or "" if the sender has none.
    preload: Preload = field(default_factory=Preload)


class Snapshot(Message):
    """The latest config snapshot, as descriptors. An upgrade passes it to the new controller."""


class ConfigAccepted(Message):
    """The new controller of an upgrade has loaded the config in the old version's `Snapshot`."""


class SaveSnapshot(Message):
    """Hold this config snapshot, whose descriptors are attached. The response is a `SnapshotSaved`."""

    number: int


class Bind(Message):
    """Bind and hold the sockets for these addresses. The response is a `BindResult`."""

    id: int
    listeners: list[str]
    for_controller: list[str]
    is_dry_run: bool = False  # Only check that `listeners` are free.


class Unbind(Message):
    """Close the sockets of these listener addresses."""

    addresses: list[str]


class ReplaceWorker(Message):
    """Replace an unresponsive worker."""

    slot: int


class StopRequest(Message):
    """Shut the instance down gracefully. None means the configured drain timeout."""

    drain_timeout_s: float | None


class Upgrade(Message):
    """Switch to the installed version. The response is an `UpgradeResult`."""

    id: int


class ControllerReady(Message):
    """The controller has started. `log_halted` means that its cluster log must not be used."""

    log_halted: bool = False


class ReloadStarted(Message):
    """A reload has started."""


class ReloadFinished(Message):
    """A reload has finished. `error` is empty if it succeeded."""

    error: str


# To every child


class Link(Message):
    """One end of the stream between the controller and the worker in `slot`, as one descriptor."""

    slot: int


class FailReadiness(Message):
    """Fail readiness checks, but keep serving. The child responds with a `Heartbeat`."""

    shutdown_delay_s: float


class ReopenLogs(Message):
    """Reopen the log files."""


class StopNow(Message):
    """Exit without draining."""

    save_cache_s: float = 0.0  # After a graceful stop, the time in which the controller may save the cache.


# To a worker


class InitWorker(Message):
    """A worker's initial state, with descriptors: metrics, tables, cache, invalidations, rules, snapshot."""

    supervisor_pid: int
    settings: Settings
    stopping: bool
    taking_over: bool = False


class OpenQueues(Message):
    """Accept on the sockets of `slot`, which may be another worker's. Each address has one descriptor."""

    slot: int
    addresses: list[str]


class OpenQuicSocket(Message):
    """Serve HTTP/3 on the UDP socket at `index` in its group. The hexadecimal `secret` signs Retry tokens."""

    address: str
    index: int
    secret: str


class QuicIndexes(Message):
    """The indexes in a UDP group at which a worker of any version may hold connections, or None for all."""

    in_use: list[int] | None


class ReturnQueues(Message):
    """Stop accepting for `slot`, which has its own worker again."""

    slot: int


class CloseQueues(Message):
    """Empty and close accept queues, of all slots by default. The service manager holds `activated`."""

    addresses: list[str]
    activated: list[str]
    slots: list[int] | None = None


class DrainClients(Message):
    """Stop accepting, finish the in-flight requests, and exit. Steady transfers get `transfers_s`."""

    timeout_s: float
    has_successor: bool
    transfers_s: float = 0.0


class EndTransfers(Message):
    """
    Give the transfers that outlast the drain of an upgrade at most `timeout_s` more.

    The controller, the new supervisor and the old supervisor each pass this on towards the old workers.
    """

    timeout_s: float


class BlockClients(Message):
    """
    Add blocks to the workers from before an upgrade, which get no snapshots. It travels like `EndTransfers`.

    `until` maps an address or network to the Unix time at which its block expires.
    """

    until: dict[str, float]


# To the controller


class BindResult(Message):
    """The result of a `Bind`. On success, each address in `for_controller` has one descriptor."""

    id: int
    error: str = ""
    hint: str = ""


class UpgradeResult(Message):
    """The result of an upgrade, at the Unix time `at`. `id` is 0 if the controller did not request it."""

    id: int
    error: str
    at: float
    new_pid: int = 0


class InitController(Message):
    """
    A controller's initial state.

    The descriptors are the relay rules, the load records, the plugin tables, the invalidations, the cache
    and any snapshot.
    """

    supervisor_pid: int
    uptime_s: float
    workers: int  # This is 0 until the first controller has sent `Settings`.
    listeners: list[str]  # The listener addresses that are bound.
    last_exit: str  # How the previous controller exited, if there was one.
    failed_upgrade: UpgradeResult | None
    taking_over: bool
    stopping: bool
    disk_failed: bool
    is_snapshot_inherited: bool = False  # The old version of an upgrade has built the snapshot.


class MetricsMemory(Message):
    """The metrics memory of each slot, as one descriptor each. Negative slots predate an upgrade."""

    slots: list[int]


class SlotStatus(Message):
    """The state of a worker slot. `pid` is 0 if it has no worker."""

    slot: int
    pid: int
    serving: bool
    restarts: int


class WorkerList(Message):
    """The state of all worker slots, which is sent at every change."""

    slots: list[SlotStatus]
    has_old_workers: bool = False  # Workers from before an upgrade may still have requests.


class Reload(Message):
    """Reload the config, because SIGHUP was received."""


class Standby(Message):
    """Release all resources, send `Hello` again, and wait for another `InitController`."""


class SnapshotSaved(Message):
    """The next controller would start from the config snapshot with this number."""

    number: int


class HandoverComplete(Message):
    """An upgrade has finished, and the receiver now owns the instance."""


FromWorker = Hello | Heartbeat | Serving | CannotTakeOver
FromController = (
    (Hello | Heartbeat | Settings | SaveSnapshot | ControllerReady | ReloadStarted | ReloadFinished)
    | (Bind | Unbind | ReplaceWorker | StopRequest | Upgrade | EndTransfers | BlockClients)
    | (ConfigAccepted | CannotTakeOver)
)  # fmt: skip
ToChild = Link | FailReadiness | ReopenLogs | StopNow
ToWorker = (
    ToChild
    | InitWorker
    | Settings
    | OpenQueues
    | OpenQuicSocket
    | QuicIndexes
    | ReturnQueues
    | CloseQueues
    | DrainClients
    | EndTransfers
    | BlockClients
)
ToSupervisorClient = BindResult | UpgradeResult | MetricsMemory | WorkerList | HandoverComplete
ToController = ToChild | ToSupervisorClient | InitController | Reload | Standby | Snapshot | SnapshotSaved
