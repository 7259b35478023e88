"""Tokens and keys of all types for the jwt tests."""

import base64
import importlib
import json
from collections.abc import Callable
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from lb.plugin import Plugin
from lb.testing import FakeContext, Outcome, call, make

PLUGIN = Path(__file__).parents[2] / "plugins" / "jwt.py"
# With an import statement, the type checker would find the plugin instead.
jwt = importlib.import_module("jwt")
SECRET = "s" * 64


class RelativeTime(int):
    """A time in seconds relative to the token's creation."""


SOON = RelativeTime(600)


def resolve_times(claims: dict[str, Any] | None) -> dict[str, Any]:
    now = int(datetime.now(UTC).timestamp())
    whole = {"exp": SOON, "sub": "alice", **(claims or {})}
    return {name: now + value if isinstance(value, RelativeTime) else value for name, value in whole.items()}


@cache
def private_key(kind: str) -> Any:
    match kind:
        case "RSA":
            return rsa.generate_private_key(65537, 2048)
        case "short RSA":
            return rsa.generate_private_key(65537, 1024)
        case "Ed25519":
            return ed25519.Ed25519PrivateKey.generate()
        case _:
            return ec_key(kind.removesuffix("'"))


def ec_key(name: str) -> ec.EllipticCurvePrivateKey:
    curves: dict[str, Callable[[], ec.EllipticCurve]] = {
        "P-256": ec.SECP256R1, "P-384": ec.SECP384R1, "P-521": ec.SECP521R1,
        "secp256k1": ec.SECP256K1,
    }  # fmt: skip
    return ec.generate_private_key(curves[name]())


def pem(kind: str) -> str:
    public = private_key(kind).public_key()
    written = public.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    return str(written.decode())


def jwk(kind: str, kid: str | None, **more: Any) -> dict[str, Any]:
    family = {"RSA": "RS256", "short RSA": "RS256", "Ed25519": "EdDSA"}.get(kind, "ES256")
    algorithm = jwt.get_algorithm_by_name(family)
    written = json.loads(algorithm.to_jwk(private_key(kind).public_key()))
    written.pop("key_ops", None)
    return {**written, **({} if kid is None else {"kid": kid}), **more}


def token(
    claims: dict[str, Any] | None = None, kind: str = "RSA", algorithm: str = "RS256", **head: Any
) -> str:
    return str(jwt.encode(resolve_times(claims), jwt.Key.load(private_key(kind), algorithm), headers=head))


def secret_token(claims: dict[str, Any] | None = None, algorithm: str = "HS256", **how: Any) -> str:
    # Sign the claims without validating them, as a faulty issuer might.
    written = json.dumps(resolve_times(claims)).encode()
    return str(jwt.PyJWS().encode(written, jwt.Key.load(SECRET, algorithm), **how))


def make_plugin(bench: FakeContext | None = None, **config: Any) -> Plugin[Any]:
    if not {"secret", "key_file", "jwks_file", "jwks_url"} & set(config):
        config["secret"] = SECRET
    if "secret" in config:
        config.setdefault("algorithms", ["HS256"])
    config.setdefault("algorithms", ["RS256"])
    return make(PLUGIN, config, bench or FakeContext())


def ask(plugin: Plugin[Any], bearer: str, more: str = "") -> Outcome:
    return call(plugin, f"GET /\nAuthorization: Bearer {bearer}{more}")


def status(plugin: Plugin[Any], bearer: str) -> int:
    return ask(plugin, bearer).received.status


def rejection_reason(plugin: Plugin[Any], bearer: str) -> str:
    outcome = ask(plugin, bearer)
    assert outcome.received.status == 401
    challenge = outcome.received.headers.get("WWW-Authenticate") or ""
    assert 'error="invalid_token"' in challenge
    return challenge.rpartition('error_description="')[2].rstrip('"')


def encode_segment(value: bytes) -> str:
    return base64.urlsafe_b64encode(value).rstrip(b"=").decode()


def unsigned_token(head: dict[str, Any], signature: bytes = b"") -> str:
    payload = json.dumps(resolve_times({"sub": "admin"})).encode()
    return ".".join(map(encode_segment, (json.dumps(head).encode(), payload, signature)))
