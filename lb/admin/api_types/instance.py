"""Responses about one instance: its status, config, plugins, probes and errors."""

from typing import Annotated, Literal, NotRequired, Required, TypedDict

from lb.admin.api_types.cluster import ClusterSummary, Rollout
from lb.admin.api_types.json_schema import SchemaKeywords
from lb.admin.api_types.problem_details import PROBLEM_KINDS
from lb.admin.api_types.registry import (
    Change,
    ChangeStamp,
    Confirmation,
    Coverage,
    DeploySummary,
    HostSummary,
    Latency,
    LockHolder,
    UnixTime,
)
from lb.model import CertificateSource, CertificateState
from lb.support.json_types import JsonDict

UnappliedReason = Literal["outdated", "lower-serial", "retired", "restored", "refused", "pending"]


class UnappliedList(TypedDict):
    """A backend list of the loaded config file that differs from the list that the cluster applied last."""

    upstream: str
    reason: UnappliedReason
    only_in_file: list[str]
    only_in_cluster: list[str]
    different: Annotated[list[str], "The backends whose address, weight or backup flag differs."]
    applied: Annotated[ChangeStamp | None, "Who applied the cluster's list, and when."]
    detail: str
    hint: str


class ConfigSource(TypedDict):
    """The origin of the active config. `generation` increases with each reload."""

    generation: int
    source: str
    files: list[str]


class ReloadBaseline(TypedDict):
    """The runtime state that decides the result of a reload."""

    version: Annotated[str, "The instance's version of Accord."]
    state: Annotated[JsonDict, "It is internal, and may change in any version."]
    code: Annotated[dict[str, str], "A digest of the code of each plugin in use, by name."]
    error_pages: Annotated[dict[str, str], "A digest of each error page, by file name."]
    redirect_files: Annotated[dict[str, str], "A digest of each redirect table's file."]


class ActiveConfig(ConfigSource):
    """The active config."""

    config: Annotated[
        JsonDict,
        "The settings, with the keys of the config file and without secrets. With `baseline`, keys without a"
        " value are omitted.",
    ]
    state_directory: NotRequired[Annotated[str, "The instance's $STATE_DIRECTORY, or empty if it has none."]]
    baseline: NotRequired[ReloadBaseline]
    unapplied: NotRequired[list[UnappliedList]]


class ConfigStatus(ConfigSource):
    """The state of the config. `error` is the error of the last reload, if it failed."""

    error: str | None
    on_disk: str
    needs_restart: Annotated[list[str], "The keys whose values on disk take effect only at a restart."]
    reloaded_at: UnixTime
    local_file_differs: bool | None
    unapplied: NotRequired[list[UnappliedList]]
    changed_at_runtime: NotRequired[Annotated[list[str], "The upstreams that commands or deploys changed."]]


class Worker(TypedDict):
    """A worker process. `snapshot` is the number of the config snapshot that it uses."""

    slot: int
    pid: int
    up: bool
    snapshot: int
    restarts: int


class UpgradeStatus(TypedDict):
    """An upgrade that failed or is in progress."""

    state: str
    error: str | None
    at: UnixTime | None


class BackendRef(TypedDict):
    """A backend of an upstream."""

    upstream: str
    backend: str


class BackendProblem(BackendRef):
    """A problem with a backend."""

    reason: str


class ForcedBackend(BackendRef):
    """A backend that is forced `up` or `down` on this instance."""

    to: str


class ForceResult(BackendRef):
    """The new override of a backend, and the member on which it applies."""

    forced: str
    member: str


class Certificate(TypedDict):
    """A certificate file. `problem` describes a load error, a pending order or an approaching expiry."""

    used_by: list[str]
    cert: str
    source: CertificateSource
    state: CertificateState
    names: list[str]
    valid_from: UnixTime | None
    expires: UnixTime | None
    error: str | None
    problem: str | None


class SplitOverride(TypedDict):
    """A traffic split that was set through the API. Shares are fractions from 0 to 1."""

    route: str
    shares: dict[str, float]
    changed: ChangeStamp


class SiteMaintenance(TypedDict):
    """A site in maintenance mode. `configured` is false if this instance's config has no such site."""

    site: str
    exempt: list[str]
    configured: bool
    changed: ChangeStamp


class DrainedPlace(TypedDict):
    """A machine or a zone that is out of service. If `paused`, it is in service, but only up to `until`."""

    kind: Literal["machine", "zone"]
    name: str
    networks: list[str]
    until: UnixTime | None
    paused: bool
    changed: ChangeStamp


class WorkerProblems(TypedDict):
    """Recent problems of the workers themselves."""

    accept_paused: int
    connections_refused: int
    connections_shed: int
    requests_shed: int
    log_lines_dropped: int
    plugins_disabled: list[str]


class TrafficProblems(WorkerProblems):
    """Problems of about the last 30 seconds that health checks do not reveal."""

    recent_requests: int
    recent_errors: int
    failures: str
    slowdowns: Annotated[list[str], "Descriptions of slow instances, and of upstreams with queued requests."]
    problem_backends: list[BackendProblem]


class TrafficTotals(TrafficProblems):
    """Traffic statistics. `requests` and `errors` count from the start of the instance."""

    requests: int
    errors: int
    connections: int
    latency_ms: Latency
    clients_blocked: int


class Alarm(TypedDict):
    """An active alarm. `view` is the dashboard view that has the details."""

    alarm: str
    severity: Literal["critical", "warning", "info"]
    subject: Annotated[str, "What has the problem, such as an instance, or a backend as UPSTREAM/KEY."]
    since: UnixTime
    text: str
    view: str


class ActiveProblem(TypedDict):
    """A problem, which is listed once, however many instances see it."""

    kind: Annotated[str, "The name of an alarm, or `cluster-degraded`. Later versions may add names."]
    severity: Literal["critical", "warning", "info"]
    subjects: Annotated[list[str], "What has the problem. Only members can share an entry."]
    instances: Annotated[list[str], "The instances that report it as an alarm. It may be empty."]
    since: Annotated[UnixTime | None, "The earliest start of those alarms, if it is known."]
    text: str
    notes: Annotated[list[str], "Further lines of the description."]
    view: Annotated[str, "The dashboard view that has the details."]


class ProblemLists(TypedDict):
    """The problems of the cluster."""

    problems: NotRequired[Annotated[list[ActiveProblem], "The problems of all members, the worst first."]]
    alarms: Annotated[list[Alarm], "The alarms of this instance."]
    member_problems: Annotated[list[str], "Descriptions of the other instances' problems."]


class NotifyResult(TypedDict):
    """The result of a test message. `error` says why it was not delivered."""

    instance: str
    delivered: bool
    error: str | None


class InstanceSummary(TypedDict):
    """The state of an instance."""

    name: str
    version: str
    pid: int
    compiled: Annotated[bool, "Whether the request path runs as compiled code rather than plain Python."]
    uptime_s: float
    ready: bool
    not_ready_reason: str | None
    stopping: bool
    build: str
    upgrade: UpgradeStatus | None
    load_from: NotRequired[Annotated[list[str], "The members whose requests in flight this instance counts."]]
    counts_missing_from: NotRequired[
        Annotated[list[str], "The members whose requests the rate limits miss, wholly or in part."]
    ]
    has_old_workers: NotRequired[Annotated[bool, "Whether workers from before an upgrade are still running."]]
    config: ConfigStatus
    workers: list[Worker]
    forced: list[ForcedBackend]
    certificates: list[Certificate]
    splits: list[SplitOverride]
    maintenance: list[SiteMaintenance]
    out_of_service: NotRequired[list[DrainedPlace]]


class AddressList(TypedDict):
    """A file of addresses that the config names, and the version of its list that is in use."""

    setting: Annotated[str, "`deny_file`, `allow_file` or `trusted_proxies_file`."]
    file: str
    entries: int
    modified_at: Annotated[float | None, "The Unix time at which that version was written."]
    problem: Annotated[str, "Why the current file is not in use. It is empty if the file is in use."]


class Status(InstanceSummary, ProblemLists):
    """The status of an instance. `recent_changes` has the latest change of each kind."""

    cluster: ClusterSummary
    coverage: Coverage
    traffic: TrafficTotals
    recent_changes: list[Change]
    hosts: HostSummary
    address_lists: list[AddressList]
    deploys: Annotated[list[DeploySummary], "The deploys that are running, or ended in the last hour."]


class Refusal(TypedDict):
    """The reason that the registry rejected the config file's backends for an upstream."""

    upstream: str
    reason: str
    detail: str
    hint: str


class PendingUpstreams(TypedDict):
    """Upstreams whose backend changes are not committed yet. They are retried automatically."""

    upstreams: list[str]
    reason: str


class ConfigChanges(TypedDict, total=False):
    """The differences between two configs, as lines of text."""

    changed: Required[list[str]]
    needs_restart: list[str]
    live: list[str]
    unapplied: list[UnappliedList]


class TrafficChange(TypedDict):
    """Where some requests go before and after a reload."""

    host: str
    requests: Annotated[str, "The route's path and other conditions, or empty for the default route."]
    listeners: list[str]
    before: str
    after: str


class UndoneCommand(TypedDict):
    """A command that a config would undo."""

    host: Annotated[str, "The first host that is affected."]
    command: Annotated[str, "The command, with its author and time."]
    detail: str
    hint: str


class ConfigPreview(ConfigChanges):
    """The output of `lb config diff`: the differences, and what a reload would do."""

    traffic: list[TrafficChange]
    undone: list[UndoneCommand]
    refused: Annotated[dict[str, str], "The reason for each upstream whose backend list would be refused."]
    skipped: Annotated[dict[str, str], "The reason for each upstream whose backend list would be skipped."]
    verdict: Literal["accepted", "refused", "unknown"]
    not_checked: Annotated[list[str], "What the command could not judge."]


class Reload(ConfigChanges, Confirmation, total=False):
    """The result of a reload or a sync. In a dry run, `live` lists changes made at runtime."""

    refused: Required[list[Refusal]]
    warnings: Required[list[str]]
    generation: int
    skipped: Annotated[list[str], "The upstreams whose newly edited backend list was not applied."]
    caught_up: Annotated[list[str], "The upstreams whose newly loaded backend list was already in effect."]
    pending: PendingUpstreams
    snapshot: int
    revision: int
    replaced: Annotated[list[int], "The slots of workers that were replaced because they lagged."]
    dry_run: bool


class PluginUse(TypedDict):
    """A config section that uses a plugin."""

    config_path: str
    on_error: str


class Plugin(TypedDict):
    """A plugin and its counters. `disabled` counts its uses that are disabled after failures."""

    name: str
    file: str
    kind: str
    digest: str
    uses: list[PluginUse]
    errors: int
    disabled: int
    events: dict[str, int]


class Plugins(TypedDict):
    """All plugins in use."""

    plugins: list[Plugin]


class Stopping(TypedDict):
    """A shutdown that has begun. Draining starts after `grace_s` and takes at most `drain_s`."""

    stopping: bool
    pid: int
    grace_s: float
    drain_s: float


class Upgrading(TypedDict):
    """An upgrade that has begun. `pid` is the process ID of the new supervisor."""

    upgrading: bool
    pid: int


class Liveness(TypedDict):
    """The result of the liveness probe."""

    live: bool


class Readiness(TypedDict):
    """The result of the readiness probe."""

    ready: bool
    reason: NotRequired[str]


class OpenApiDocument(TypedDict):
    """An OpenAPI 3.1 document."""

    openapi: str
    info: dict[str, str]
    servers: list[dict[str, str]]
    paths: JsonDict
    components: JsonDict
    security: list[dict[str, list[str]]]


class ConfigError(TypedDict):
    """
    One config error. `line` and `column` count from 1; line 0 means the whole file.

    `width` is the number of characters to underline, and `hint` suggests a fix. If the line is
    long, `source_line` is an excerpt, and `at` is the error's column within it.
    """

    file: str
    line: int
    column: int
    message: str
    source_line: str
    width: int
    hint: str
    at: int


class ProblemExtensions(TypedDict, total=False):
    """The fields that only some error codes have."""

    revision: int
    idempotency_key: str
    holder: LockHolder | None
    rollout: Rollout
    errors: list[ConfigError]
    count: int
    text: str
    compact_revision: int
    current_revision: int
    oldest_revision: int


class Problem(ProblemExtensions):
    """An error, as RFC 9457 problem details. `code` determines the optional fields."""

    type: str
    code: Annotated[str, SchemaKeywords(enum=list(PROBLEM_KINDS))]
    title: str
    status: int
    detail: str
    hint: str
