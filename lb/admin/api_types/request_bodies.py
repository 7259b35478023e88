"""Request bodies. `body_check` rejects a request whose fields do not match its class."""

from types import NoneType
from typing import Annotated, Literal, Required, TypedDict

from lb.admin.api_types.json_schema import AlsoAccepts, SchemaKeywords
from lb.config.values import quantities

OR_NULL = AlsoAccepts(NoneType)  # Null has the same meaning as an omitted field.
OWN_PARSER = AlsoAccepts(object)  # The handler's parser rejects another type, with a better hint.

Duration = Annotated[str, SchemaKeywords(**quantities.Duration().schema()), OWN_PARSER]
MemberName = Annotated[str, OWN_PARSER]
Percentage = Annotated[str, OWN_PARSER]
Count = Annotated[int, SchemaKeywords(minimum=0)]


class BackendSpec(TypedDict, total=False):
    """The settings of a backend. A label whose value is null is removed."""

    address: str
    name: Annotated[str, OR_NULL]
    weight: Annotated[int, SchemaKeywords(minimum=0, maximum=1000), OR_NULL]
    state: Annotated[Literal["active", "draining", "disabled"], OR_NULL]
    backup: Annotated[bool, OR_NULL]
    labels: Annotated[dict[str, str | None], OR_NULL]
    ttl: Annotated[Duration, "At least 5s. The backend is removed unless its lease is renewed in time."]


class UpstreamPatch(TypedDict):
    """Changes by backend name or address. Null removes the backend."""

    backends: Annotated[dict[str, BackendSpec | None], AlsoAccepts(list[BackendSpec])]


class GroupPatch(TypedDict, total=False):
    """The new state of the backends of a machine or a zone. Exactly one of those two is required."""

    machine: Annotated[str, "An IP address or a host name."]
    zone: Annotated[str, "A name from the config's `[zones]`."]
    state: Required[Literal["active", "draining"]]


class Purge(TypedDict, total=False):
    """Selects the cached responses that match all of the given fields. At least one is required."""

    tag: Annotated[
        str | list[str], "Purge responses that the backend tagged with any of these tags.", OR_NULL
    ]
    host: Annotated[str, "A host pattern as in a route: `shop.example` or `*.shop.example`."]
    path: Annotated[str, "A path prefix (`/shop/`) or an exact path (`=/shop`)."]
    route: str


class Shares(TypedDict):
    """A percentage, such as `10%`, for each upstream."""

    shares: dict[str, Percentage]


class SplitsPatch(TypedDict):
    """For each route, a percentage for each upstream. Null restores the split of the config file."""

    splits: dict[str, dict[str, Percentage] | None]


class MaintenanceRequest(TypedDict, total=False):
    """The clients that a site still serves in maintenance mode: IP addresses, networks or `unix`."""

    exempt: list[str]


class PrimaryRequest(TypedDict):
    """A backend's name or address, or one of the addresses that it resolves to."""

    backend: str


class HostsPatch(TypedDict, total=False):
    """Up to 1,000 host names. Exactly one of the two fields is required."""

    add: list[str]
    remove: list[str]


class LockRequest(TypedDict, total=False):
    """An `owner` and a `ttl` to acquire a lock, or the fencing `token` to renew it."""

    owner: str
    ttl: Duration
    token: Annotated[Count, AlsoAccepts(str)]


class Address(TypedDict):
    """The cluster address of the new member."""

    address: str


class TransferRequest(TypedDict, total=False):
    """The name of the member that should become the leader."""

    to: MemberName


class MigrateRequest(TypedDict, total=False):
    """The destination: a store's URL, `members` for the embedded log, or empty to abort."""

    to: Required[str]
    password: str


class RecoverRequest(TypedDict):
    """The names of the members that are permanently lost, including all other voters."""

    lost: Annotated[list[MemberName], SchemaKeywords(minItems=1)]


class CertificateRestore(TypedDict):
    """Certificates with their keys, by path in the data directory, as in a backup."""

    files: dict[str, str]


class Config(TypedDict, total=False):
    """A config to roll out."""

    config: Required[Annotated[str, "The contents of a config file."]]
    name: Annotated[str, "The file name to show in messages."]
    confirm_timeout: Annotated[Duration, "Roll back unless the rollout is confirmed within this duration."]


class ExplainRequest(TypedDict, total=False):
    """The request to explain. Each header is a pair of name and value."""

    method: Required[str]
    url: Required[str]
    listener: str
    client: str
    headers: Annotated[list[list[str]], AlsoAccepts(dict[str, str])]


class Force(TypedDict):
    """The override for a backend. `auto` removes it."""

    to: Literal["up", "down", "auto"]


class Stop(TypedDict, total=False):
    """How long in-flight requests may take to finish, instead of `instance.drain_timeout`."""

    drain_timeout: Duration


class Token(TypedDict, total=False):
    """An API token, which can be sent in the Authorization header instead, or a login link's `code`."""

    token: str
    code: str


class DeployRequest(TypedDict, total=False):
    """The new backends of a deploy, as `addresses` or as `label` and `expect`, and its steps."""

    addresses: list[str]
    label: Annotated[str, "`KEY=VALUE`. Backends that register with this label are the new version.", OR_NULL]
    expect: Count
    steps: Annotated[list[int], "Increasing percentages. An empty list switches without steps."]
    step_time: Duration
    health_timeout: Duration
    by: Annotated[str, "`client_ip`, `cookie:NAME`, `header:NAME` or `request`."]
    require_traffic: Annotated[bool, "Abort the deploy unless a client succeeds on the new version."]


class DeployDecision(TypedDict, total=False):
    """The deploy to promote or abort."""

    id: Annotated[int, "The request is refused if the upstream's latest deploy has another ID."]
