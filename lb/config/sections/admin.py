"""Schema of `[admin]`: the admin API's address, TLS settings and tokens."""

from typing import Annotated

from pydantic import field_validator, model_validator

from lb.config.sections.upstreams import WEIGHT_MAX
from lb.config.values.address_types import ListenAddress
from lb.config.values.http_types import HostPattern, Network
from lb.config.values.secrets import BearerToken
from lb.config.values.section import Bool, File, NameStr, OneOrMany, Section, restart_only_setting, setting
from lb.config.values.value_errors import quote_value, value_error
from lb.config.values.value_types import Choice, Integer
from lb.model import HOSTS_MAX

ROLES = ("read", "register", "deploy", "write", "admin")
SCOPE_KEYS = {"register": ("upstreams", "sites", "networks"), "deploy": ("upstreams", "networks")}
TOKENS_MAX = 1000


class Token(Section):
    """A bearer token for the admin API."""

    noun = "a token"

    name: NameStr = setting(
        ..., "Name that identifies the token in the audit log and in the history of changes.", "ops"
    )
    token: Annotated[str, BearerToken()] = setting(
        "",
        'The token itself, or "sha256:" followed by its SHA-256 digest.',
        repr=False,
    )
    token_file: File | None = setting(
        None,
        "File that contains the token, as an alternative to `token`. It is read again on reload.",
        "ops.token",
    )
    role: Annotated[str, Choice(ROLES)] = setting(
        ...,
        'Permissions of the token. "read" gives read-only access. "register" can register backends with a'
        ' TTL in the token\'s `upstreams`, and add host names to its `sites`. "deploy" can run deploys of'
        ' the token\'s `upstreams`. "write" can change backends, host names and locks. "admin" can do'
        " everything.",
        "admin",
    )
    upstreams: OneOrMany[NameStr] = setting(
        [], 'Upstreams in which a "register" or "deploy" token can add backends.', ["app"]
    )
    sites: OneOrMany[NameStr] = setting(
        [],
        'Sites to which a "register" token can add host names. The token can see and change only the names'
        " that it has added.",
        ["customers"],
    )
    networks: OneOrMany[Annotated[str, Network()]] = setting(
        [],
        'Networks in which a "register" or "deploy" token can add backends. A token with `upstreams` requires'
        " this key. For a host name, Accord checks the resolved addresses. If the list is empty, any address"
        " is allowed except Unix sockets and loopback, link-local, multicast and cloud metadata addresses."
        " This machine's other addresses are allowed. The list must not be empty if one of the token's"
        " upstreams serves a login provider, or has a health check with headers, a password or other"
        " credentials.",
        ["10.0.0.0/8"],
    )
    weight_max: Annotated[int, Integer(1, WEIGHT_MAX)] = setting(
        100, 'Maximum weight that a "register" token can give a backend.'
    )
    hosts_max: Annotated[int, Integer(1, HOSTS_MAX)] = setting(
        10_000,
        'Maximum number of host names that a "register" token can own, summed over all of its `sites`.',
    )

    @model_validator(mode="after")
    def _check_role_restrictions(self) -> Token:
        if self.role == "register" and not (self.upstreams or self.sites):
            raise value_error(
                "a register token requires at least one upstream or site",
                'add upstreams = ["app"] or sites = ["customers"]',
                at=("role",),
            )
        if self.role == "deploy" and not self.upstreams:
            raise value_error(
                "a deploy token requires at least one upstream", 'add upstreams = ["app"]', at=("role",)
            )
        for key in ("upstreams", "sites", "networks"):
            if getattr(self, key) and key not in SCOPE_KEYS.get(self.role, ()):
                raise value_error(
                    f"a token with role {self.role} cannot be restricted to {key}",
                    'remove this key, or set role = "register"',
                    at=(key,),
                )
        if self.networks and not self.upstreams:
            raise value_error("networks has no effect without upstreams", "remove it", at=("networks",))
        return self


class AdminTls(Section):
    """The TLS certificate of the admin API."""

    noun = "[admin] tls"

    cert: File = setting(
        ...,
        "Certificate chain (PEM file): the server certificate, followed by any intermediate certificates.",
        "a.pem",
    )
    key: File = setting(..., "Private key of the certificate (PEM file, without a passphrase).", "a.key")


class Admin(Section):
    """The admin API, which serves the CLI, the dashboard and the metrics."""

    noun = "[admin]"

    address: Annotated[str, ListenAddress()] = restart_only_setting(
        "127.0.0.1:9900",
        "Address of the admin API. Any address other than loopback or a Unix socket requires `tls` and"
        " `tokens`. A Unix socket is created with mode 0660.",
        "unix:/run/lb/admin.sock",
    )
    tokens: OneOrMany[Token] = setting(
        [],
        "Bearer tokens for the admin API. Once a token is configured, TCP clients also need one for /metrics."
        " On a loopback address, /livez and /readyz stay open. Clients on a Unix socket, such as the `lb`"
        " command of root or of Accord's user, need no token.",
        [{"name": "ops", "token_file": "ops.token", "role": "admin"}],
    )
    trust_local_users: Bool = setting(
        False,
        "Let every user and program on this machine perform, without a token, all operations that do not"
        " disclose secrets. This cannot be combined with `tokens`.",
    )
    tls: AdminTls | None = restart_only_setting(
        None,
        "Serve the admin API over TLS. The certificate is reloaded when its files change.",
        {"cert": "a.pem", "key": "a.key"},
    )
    client_ca: File | None = restart_only_setting(
        None,
        "CA certificates (PEM file) for verifying admin API clients (mTLS). If unset, no client certificate"
        " is requested.",
        "ops-ca.pem",
    )
    hosts: OneOrMany[Annotated[str, HostPattern()]] = setting(
        [],
        "Additional host names under which browsers can access the admin API and the dashboard.",
        ["lb.example.com"],
    )
    probe_address: Annotated[str, ListenAddress()] | None = restart_only_setting(
        None, "Additional plain HTTP address that serves only /livez, /readyz and /metrics.", "0.0.0.0:9902"
    )

    @property
    def trusts_local_callers(self) -> bool:
        """Whether a caller on this machine gets anything without a token, even if only the metrics."""
        return not self.tokens or self.address.startswith("unix:")

    @field_validator("tokens", mode="after")
    @classmethod
    def _check_token_names(cls, tokens: list[Token]) -> list[Token]:
        if len(tokens) > TOKENS_MAX:
            raise value_error(f"too many tokens: {len(tokens)}", f"the maximum is {TOKENS_MAX}")
        seen: set[str] = set()
        for index, token in enumerate(tokens):
            if token.name in seen:
                raise value_error(f"{quote_value(token.name)} is listed twice", at=(str(index), "name"))
            seen.add(token.name)
        return tokens

    @model_validator(mode="after")
    def _check_trust_local_users(self) -> Admin:
        if self.trust_local_users and (self.tokens or self.address.startswith("unix:")):
            reason = "with tokens" if self.tokens else "on a Unix socket"
            raise value_error(
                f"trust_local_users has no effect {reason}", "remove it", at=("trust_local_users",)
            )
        return self

    @model_validator(mode="after")
    def _check_client_ca(self) -> Admin:
        if self.client_ca and not self.tls:
            raise value_error("client_ca has no effect without tls", "add tls", at=("client_ca",))
        return self
