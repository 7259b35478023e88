"""
Typed calls between members, and their JSON encoding. This module does no I/O.

Messages are dataclasses that are encoded by field name. The decoder ignores unknown fields, so a
later version can add a field if it gives that field a default. Everything else is validated
strictly, so that no other code has to check the shape of a peer's message.
"""

from collections.abc import Awaitable, Callable
from functools import cache
from typing import Any, ClassVar, Self, dataclass_transform, get_args

import orjson
from pydantic import TypeAdapter, ValidationError

from lb.errors import AccordError
from lb.support.fast_dataclass import dataclass
from lb.support.sanitize import sanitize

FIELD_PATH_CHARS_MAX = 120


class MalformedMessageError(AccordError):
    """A peer's message does not match its declared type."""


@dataclass_transform(frozen_default=True)
class Call[R]:
    """
    The base class of requests. Each subclass becomes a frozen dataclass. `R` is its reply's type.

    The class argument `method` is the call's name on the wire. If `members_only` is false, an
    authenticated instance may make the call before it has joined the cluster.
    """

    method: ClassVar[str]
    members_only: ClassVar[bool]
    reply_type: ClassVar[Any]

    def __init_subclass__(cls, *, method: str, members_only: bool = True) -> None:
        cls.method, cls.members_only = method, members_only
        (cls.reply_type,) = get_args(vars(cls)["__orig_bases__"][0])
        dataclass(frozen=True)(cls)

    @classmethod
    def handled_by(cls, handle: Callable[[Self], Awaitable[R]]) -> RpcHandler:
        """Return a handler for this call that does not depend on the caller's identity."""
        return RpcHandler(cls, lambda request, _: handle(request))

    def caller_name(self) -> str:
        """Return the name that the request gives for its caller, if any. It must match the certificate."""
        return ""

    def responder_name(self, reply: R) -> str:
        """Return the name that `reply` gives for its sender, if any. It must match the certificate."""
        return ""


@dataclass(frozen=True, slots=True)
class RpcHandler:
    """A type of call, and the function that receives the request and the caller's `PeerIdentity`."""

    call: type[Call[Any]]
    run: Callable[[Any, Any], Awaitable[object]]


@dataclass(frozen=True, slots=True)
class Done:
    """The reply to a call that has no result."""


@dataclass(frozen=True, slots=True)
class Replies[R]:
    """The results of calling several members, by name: a reply, or the reason that there is none."""

    received: dict[str, R]
    errors: dict[str, str]

    @property
    def unresponsive(self) -> list[str]:
        """The names of the members that sent no valid reply, in alphabetical order."""
        return sorted(self.errors)


def encode_message(message: object) -> bytes:
    """Encode a request or a reply."""
    return orjson.dumps(message, option=orjson.OPT_NON_STR_KEYS)


def decode_message[T](kind: type[T], body: bytes) -> T:
    """
    Decode and validate a peer's message of type `kind`.

    Raises:
        MalformedMessageError: The message is invalid. The error names the first invalid field, but
            not its value, which may be a secret.
    """
    try:
        # pydantic's parser accepts NaN, infinity and integers of any size. The round trip leaves
        # only values that can be encoded again, for example in a response of the admin API.
        message: T = _validator(kind).validate_json(orjson.dumps(orjson.loads(body)), strict=True)
    except orjson.JSONDecodeError, orjson.JSONEncodeError:
        raise MalformedMessageError("it is not valid JSON") from None
    except ValidationError as error:
        first = error.errors()[0]
        path = sanitize(".".join(map(str, first["loc"]))[:FIELD_PATH_CHARS_MAX])
        raise MalformedMessageError(f"{path or 'the message'}: {first['msg']}") from None
    return message


_validator: Callable[[Any], TypeAdapter[Any]] = cache(TypeAdapter)
