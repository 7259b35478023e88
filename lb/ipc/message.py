"""
The base class and the encoding of the messages between the processes of one instance.

A message is a JSON object of its fields and a `kind`, which is its class name in kebab case. The
receiver ignores unknown fields, and gives absent ones their defaults.
"""

import json
import re
from dataclasses import asdict, field
from functools import cache
from types import UnionType
from typing import Any, ClassVar, dataclass_transform, get_args

from lb.errors import InternalError
from lb.support.fast_dataclass import dataclass
from lb.support.typed_json import from_json

# Unlike orjson, this module accepts the surrogates in a file name that is not valid UTF-8.
_ENCODE = json.JSONEncoder(separators=(",", ":"), default=asdict, check_circular=False).encode


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
class Message:
    """A message, or a value inside one. Each subclass is a frozen dataclass."""

    kind: ClassVar[str]

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls.kind = re.sub(r"\B(?=[A-Z])", "-", cls.__name__).lower()
        dataclass(frozen=True)(cls)


class UnknownMessageError(InternalError):
    """A message is not of a kind that its receiver accepts."""


def encode_message(message: Message) -> bytes:
    """Serialise a message as one line of JSON."""
    return _ENCODE({"kind": message.kind, **vars(message)}).encode()


def decode_message(data: dict[str, Any], accepted: UnionType) -> Any:
    """
    Convert the parsed JSON of a message to one of the classes in the union `accepted`.

    Raises:
        UnknownMessageError: None of the classes has the message's kind.
    """
    kind = data.pop("kind")
    cls = _classes_by_kind(accepted).get(kind)
    if cls is None:
        raise UnknownMessageError(f"another process of this instance sent the unknown message {kind!r}")
    return from_json(cls, data)


@cache
def _classes_by_kind(union: UnionType) -> dict[str, type]:
    return {cls.kind: cls for cls in get_args(union)}
