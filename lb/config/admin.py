"""The shape of `[admin]`: where operators come in, and what proves who they are."""

from __future__ import annotations

from typing import Annotated

from pydantic import field_validator, model_validator

from lb.config.kinds import Choice, ListenAddress, Whole, shown, wrong
from lb.config.requests import HostPattern, Network
from lb.config.secrets import TokenText
from lb.config.section import File, Named, Section, Several, restart, setting
from lb.registry.check import WEIGHT_MAX

ROLES = ("read", "register", "write", "admin")
TOKENS_MAX = 1000


class Token(Section):
    """What somebody shows to be let in."""

    noun = "a token"

    name: Named = setting(..., "What it is called where writes are shown and logged.", "ops")
    token: Annotated[str, TokenText()] = setting(
        "", 'The token, or "sha256:" and its digest: nothing else is kept of it.', repr=False
    )
    token_file: File | None = setting(
        None, "A file that holds the token; read again at a reload.", "ops.token"
    )
    role: Annotated[str, Choice(ROLES)] = setting(
        ...,
        "read; register: leased backends of its upstreams; write: backends and locks; admin:"
        " everything.",
        "admin",
    )
    upstreams: Several[Named] = setting([], "Of a register token: where it may register.", ["app"])
    networks: Several[Annotated[str, Network()]] = setting(
        [],
        "Of a register token: where its backends may be, names as they resolve; without any,"
        " everywhere but on this machine and its link.",
        ["10.0.0.0/8"],
    )
    weight_max: Annotated[int, Whole(1, WEIGHT_MAX)] = setting(
        100, "Of a register token: the largest weight that it may give."
    )

    @model_validator(mode="after")
    def _upstreams_fit(self) -> Token:
        if self.role == "register" and not self.upstreams:
            raise wrong(
                "a register token that names no upstreams may do nothing",
                'add upstreams = ["app"]',
                at=("role",),
            )
        if self.role != "register" and self.upstreams:
            raise wrong(
                f"a {self.role} token is for all upstreams",
                'leave them out, or write role = "register"',
                at=("upstreams",),
            )
        if self.role != "register" and self.networks:
            raise wrong(
                f"a {self.role} token is for backends anywhere",
                'leave them out, or write role = "register"',
                at=("networks",),
            )
        return self


class AdminTls(Section):
    """The admin address' certificate."""

    noun = "[admin] tls"

    cert: File = setting(
        ..., "A PEM file: the certificate, then those that lead from it to its authority.", "a.pem"
    )
    key: File = setting(..., "A PEM file with its private key, without a passphrase.", "a.key")


class Admin(Section):
    """Where operators, the command line and the dashboard talk to this instance."""

    noun = "[admin]"

    address: Annotated[str, ListenAddress()] = restart(
        "127.0.0.1:9900",
        "Loopback, or a unix socket (mode 0660); any other address needs TLS and tokens.",
        "unix:/run/lb/admin.sock",
    )
    tokens: Several[Token] = setting(
        [],
        "Who may do what. Without any, loopback may do everything that discloses no secret; with"
        " them, TCP always needs one. A unix socket never does.",
        [{"name": "ops", "token_file": "ops.token", "role": "admin"}],
    )
    tls: AdminTls | None = restart(
        None,
        "Speak TLS. The certificate is read again when its files change.",
        {"cert": "a.pem", "key": "a.key"},
    )
    client_ca: File | None = restart(
        None,
        "A PEM file with the authorities that callers' certificates must come from; without it"
        " none is asked for.",
        "ops-ca.pem",
    )
    hosts: Several[Annotated[str, HostPattern()]] = setting(
        [], "Names by which a browser may call us.", ["lb.example.com"]
    )
    probe_address: Annotated[str, ListenAddress()] | None = restart(
        None,
        "A second, plain address that knows only /livez, /readyz and /metrics.",
        "0.0.0.0:9902",
    )

    @field_validator("tokens", mode="after")
    @classmethod
    def _names_differ(cls, tokens: list[Token]) -> list[Token]:
        if len(tokens) > TOKENS_MAX:
            raise wrong(f"these are {len(tokens)} tokens", f"at most {TOKENS_MAX}")
        seen: set[str] = set()
        for index, token in enumerate(tokens):
            if token.name in seen:
                raise wrong(f"{shown(token.name)} is here twice", at=(str(index), "name"))
            seen.add(token.name)
        return tokens

    @model_validator(mode="after")
    def _tls_fits(self) -> Admin:
        if self.client_ca and not self.tls:
            raise wrong("client_ca means nothing without tls", "add tls", at=("client_ca",))
        return self
