"""
The base class of the config file's value types, and the basic ones: text, flags, integers and names.

Each `ValueType` parses a TOML value, reports readable errors, serialises to JSON so that a `Config`
can be passed to another process, and provides its JSON Schema. A string that contains an integer is
accepted as an integer, because `weight = "${WEIGHT}"` can only produce a string.
"""

import json
import os
import re
from collections.abc import Iterable
from typing import Any, ClassVar, dataclass_transform

from pydantic import GetCoreSchemaHandler, GetJsonSchemaHandler
from pydantic.json_schema import JsonSchemaValue
from pydantic_core import CoreSchema, PydanticCustomError, core_schema

from lb.config.values.value_errors import quote_value, value_error
from lb.support.error_text import did_you_mean
from lb.support.fast_dataclass import dataclass
from lb.support.regex_typos import CONTROL_HINT

CORRECTIONS_MAX = 4  # successive corrections that `ValueType._correct_or_drop_hint` tries
NAME_MAX = 63

NAME = re.compile(r"[A-Za-z0-9_.-]{1,63}")
NAME_HINT = f'a name must have 1 to {NAME_MAX} letters, digits, "_", "-" or "."'
VARIABLE_SCHEMA = {"type": "string", "pattern": r"\$\{"}  # `${VAR}` is allowed in place of any value.
_QUOTED = r'"(?:[^"\\]|\\.)*"'
_SUGGESTION = re.compile(rf"write ({_QUOTED}|\[{_QUOTED}(?:, {_QUOTED})*\])")


def enum_or_other_schema(keywords: Iterable[str], other: dict[str, Any]) -> dict[str, Any]:
    """Return the JSON Schema of a value that is a keyword, which editors offer, or matches `other`."""
    return {"anyOf": [{"enum": list(keywords)}, other]}


def schema_allowing_env_variable(schema: dict[str, Any]) -> dict[str, Any]:
    """Return a JSON Schema that accepts what `schema` does, and any string with a `${VAR}`."""
    return {"anyOf": [*(schema["anyOf"] if schema.keys() == {"anyOf"} else [schema]), VARIABLE_SCHEMA]}


def is_number(value: object) -> bool:
    """Whether a value is a TOML number. Excludes bool, which is a subclass of int."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def whole_float_to_int(value: object) -> object:
    """Convert a float such as `3.0` to int, because Helm's `toToml` writes integers that way."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


@dataclass_transform(frozen_default=True)
class _DataclassMeta(type):
    """Makes each of its classes a frozen dataclass with slots."""

    def __new__(cls, name: str, bases: tuple[type, ...], namespace: dict[str, Any]) -> type:
        made: type = super().__new__(cls, name, bases, namespace)
        # To add the slots, `dataclass` creates the class a second time.
        return made if "__slots__" in namespace else dataclass(frozen=True, slots=True)(made)


class ValueType(metaclass=_DataclassMeta):
    """
    Base class of value types. In an `Annotated` type it replaces pydantic's validation.

    Each subclass is a frozen dataclass, whose fields are the parameters of the type.
    """

    description: ClassVar[str] = "string"
    sent_to_clients: ClassVar[bool] = False  # whether the value is sent to clients

    def describe(self) -> str:
        """Describe the accepted values, for `lb config doc`."""
        return self.description

    def parse(self, value: object) -> Any:
        """Parse a TOML value, or raise the error that `value_error` creates."""
        return self.require_str(value)

    def serialize(self, value: Any) -> Any:
        """Serialise a value to the form that `parse` accepts."""
        return value

    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of this type."""
        return {"type": "string"}

    def require_str(self, value: object) -> str:
        if not isinstance(value, str):
            hint = f'write "{quote_value(value)}"' if is_number(value) else ""
            raise value_error(f"{quote_value(value)} is not a string", hint)
        return value

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        return core_schema.no_info_plain_validator_function(
            self.validate,
            serialization=core_schema.plain_serializer_function_ser_schema(
                self.serialize_optional, when_used="json"
            ),
        )

    def __get_pydantic_json_schema__(
        self, core: CoreSchema, handler: GetJsonSchemaHandler
    ) -> JsonSchemaValue:
        base = self.schema()
        return base if base == ValueType.schema(self) else schema_allowing_env_variable(base)

    def validate(self, value: object) -> Any:
        """Call `parse`, and ensure that any correction its error suggests is itself valid."""
        try:
            return self.parse(value)
        except PydanticCustomError as error:
            context = error.context or {}
            hint = self._correct_or_drop_hint(context.get("hint", ""))
            raise value_error(context["message"], hint, context.get("at", ())) from None

    def _correct_or_drop_hint(self, hint: str) -> str:
        """Return `hint` if its suggestion parses, or else follow the hint of that failure."""
        for _ in range(CORRECTIONS_MAX):
            suggestion = _SUGGESTION.match(hint)
            if suggestion is None:
                return hint
            try:
                suggested = json.loads(suggestion[1], strict=False)
                for each in suggested if isinstance(suggested, list) else [suggested]:
                    self.parse(each)
            except PydanticCustomError as error:
                if suggestion[1].startswith("["):
                    return ""
                hint = (error.context or {}).get("hint", "")
            except ValueError:
                return ""
            else:
                return hint
        return ""

    def serialize_optional(self, value: Any) -> Any:
        """Like `serialize`, but pass None through for optional fields."""
        return None if value is None else self.serialize(value)


class Text(ValueType):
    """
    A string. It must be printable unless `multiline` is set, and non-empty unless `allow_empty` is.
    """

    multiline: bool = False
    allow_empty: bool = False
    bytes_max: int = 0  # 0 means no limit.

    def parse(self, value: object) -> str:
        text = self.require_str(value)
        if not text and not self.allow_empty:
            raise value_error("this value must not be empty", "remove the key, or give it a value")
        if not self.multiline and not text.isprintable():
            hint = "retype it, in case it has an invisible character" if not text.isascii() else CONTROL_HINT
            raise value_error("this value must not contain control characters", hint)
        if 0 < self.bytes_max < len(text.encode()):
            raise value_error("this value is too long", f"the maximum is {self.bytes_max} bytes")
        return text


class PublicText(Text):
    """A string that is sent to clients."""

    sent_to_clients = True


class FileName(Text):
    """A path, resolved against the config file's directory, or one of the keywords `options`."""

    options: tuple[str, ...] = ()

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        schema = ValueType.__get_pydantic_core_schema__(self, source, handler)
        return core_schema.with_info_after_validator_function(self._resolve_path, schema)

    def _resolve_path(self, name: str, info: core_schema.ValidationInfo) -> str:
        if not name or name in self.options:
            return name
        return os.path.join((info.context or {}).get("folder", ""), name)


class Flag(ValueType):
    """True or false."""

    description = "true or false"

    def parse(self, value: object) -> bool:
        """Parse a boolean, or the string "true" or "false" that `${VAR}` produces."""
        if isinstance(value, bool):
            return value
        if value in ("true", "false"):  # Not a set: the value may be a list or a table.
            return value == "true"
        raise value_error(f"{quote_value(value)} is not true or false")

    def schema(self) -> dict[str, Any]:
        return {"type": "boolean"}


class Integer(ValueType):
    """An integer within an inclusive range."""

    minimum: int
    maximum: int

    def describe(self) -> str:
        return f"integer, {self.minimum} to {self.maximum}"

    def parse(self, value: object) -> int:
        """Parse an integer or a string of digits, and check the range."""
        if isinstance(value, str) and value.isascii() and value.isdigit():
            value = int(value[:20])
        value = whole_float_to_int(value)
        if not isinstance(value, int) or isinstance(value, bool):
            raise value_error(f"{quote_value(value)} is not an integer")
        if not self.minimum <= value <= self.maximum:
            raise value_error(
                f"{value} is out of range", f"it must be between {self.minimum} and {self.maximum}"
            )
        return value

    def schema(self) -> dict[str, Any]:
        return {"type": "integer", "minimum": self.minimum, "maximum": self.maximum}


class WorkerCount(ValueType):
    """The number of worker processes, or `auto` for one per core."""

    maximum: int
    description = 'integer or "auto"'

    def parse(self, value: object) -> int | str:
        """Parse `auto` or a positive integer."""
        if value == "auto":
            return "auto"
        if isinstance(value, str) and not value.isdigit():
            raise value_error(f'{quote_value(value)} is neither "auto" nor a number')
        return Integer(1, self.maximum).parse(value)

    def schema(self) -> dict[str, Any]:
        return {"anyOf": [{"const": "auto"}, Integer(1, self.maximum).schema()]}


class Choice(ValueType):
    """One of the keywords `options`. `aliases` holds (alias, keyword) pairs."""

    options: tuple[str, ...]
    aliases: tuple[tuple[str, str], ...] = ()

    def describe(self) -> str:
        return "one of " + ", ".join(f'"{option}"' for option in self.options)

    def parse(self, value: object) -> str:
        text = dict(self.aliases).get(self.require_str(value), self.require_str(value))
        if text not in self.options:
            hint = did_you_mean(text, [*self.options, *dict(self.aliases)])
            raise value_error(
                f"{quote_value(text)} is not one of {', '.join(self.options)}",
                hint or "use one of these values",
            )
        return text

    def schema(self) -> dict[str, Any]:
        return {"enum": [*self.options, *dict(self.aliases)]}


class Name(ValueType):
    """The name of an instance, listener, route, upstream or backend."""

    description = "name"

    def parse(self, value: object) -> str:
        """Accept letters, digits, `_`, `-` and `.`, but not the path segments `.` and `..`."""
        text = self.require_str(value)
        if not NAME.fullmatch(text) or text in {".", ".."}:
            hint = NAME_HINT
            if ":" in text:
                address = text.removeprefix("http://")
                hint = f'addresses belong in [upstream.NAME]: backends = ["{address}"]'
            raise value_error(f"{quote_value(text)} is not a valid name", hint)
        return text

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": f"^{NAME.pattern}$"}


class AcceptScalarAsList:
    """An annotation for list types that accepts a single value as a list of one."""

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        return core_schema.no_info_before_validator_function(as_list, handler(source))

    def __get_pydantic_json_schema__(
        self, core: CoreSchema, handler: GetJsonSchemaHandler
    ) -> JsonSchemaValue:
        list_schema = handler(core)
        return {"anyOf": [list_schema["items"], list_schema]}


def as_list(value: object) -> object:
    """Wrap a value in a list, unless it is a list, a tuple or None."""
    return value if value is None or isinstance(value, list | tuple) else [value]
