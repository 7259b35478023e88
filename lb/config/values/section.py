"""The base class of config tables, and helpers that declare their keys."""

import os
from collections.abc import Callable
from functools import wraps
from typing import Annotated, Any, ClassVar, Self, TypeVar, cast, get_args

from pydantic import BaseModel, ConfigDict, Field
from pydantic.fields import FieldInfo

from lb.config.values.quantities import Duration, Percentage, Size
from lb.config.values.value_errors import value_error
from lb.config.values.value_types import AcceptScalarAsList, FileName, Flag, Name, Text

# pydantic would search all installed packages for its plugins, and show them every secret in the config.
os.environ["PYDANTIC_DISABLE_PLUGINS"] = "__all__"

T = TypeVar("T")

# Common value types.
String = Annotated[str, Text()]
NameStr = Annotated[str, Name()]
File = Annotated[str, FileName()]
FileOrEmpty = Annotated[str, FileName(allow_empty=True)]
Bool = Annotated[bool, Flag()]
Seconds = Annotated[float, Duration()]
PositiveSeconds = Annotated[float, Duration(allow_zero=False)]
Fraction = Annotated[float, Percentage()]
Bytes = Annotated[int, Size()]
OneOrMany = Annotated[list[T], AcceptScalarAsList()]  # also accepts a single value


class Section(BaseModel):
    """A table of the file. Unknown keys are errors; values do not change after loading."""

    __slots__ = ("__results__",)  # See `cached_per_section`. Copies and comparisons ignore a slot.

    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)
    noun: ClassVar[str]
    planned_keys: ClassVar[frozenset[str]] = frozenset()

    def __deepcopy__(self, memo: dict[int, Any] | None = None) -> Self:
        """Return this section, which never changes. pydantic would copy a default for each table."""
        return self


_RESULTS_SLOT: Any = vars(Section)["__results__"]


def cached_per_section[F: Callable[..., Any]](function: F) -> F:
    """
    Store a function's last result in the section that is its first argument.

    An unchanged route or upstream is the same object after a reload (see `TableCache`), so the
    function then runs only for those that changed. It must depend on nothing but its arguments, which
    are positional and are compared with `==`. Callers must not modify the result.
    """

    @wraps(function)
    def cached(section: Section, *args: object) -> object:
        try:
            results = _RESULTS_SLOT.__get__(section)
        except AttributeError:
            _RESULTS_SLOT.__set__(section, results := {})
        last = results.get(function)
        if last is None or last[0] != args:
            last = results[function] = args, function(section, *args)
        return last[1]

    return cast("F", cached)


def require_cert_and_key(cert: str, key: str) -> None:
    """Reject a certificate without a key, or a key without a certificate."""
    if bool(cert) != bool(key):
        present, missing = ("cert", "key") if cert else ("key", "cert")
        raise value_error(f"{present} requires {missing}", f"add {missing}", at=(present,))


def setting(default: Any, text: str, *examples: Any, **kwargs: Any) -> Any:
    """
    Declare a key with its default (`...` if required), description and example values.

    The default may be a function. `list` and `dict` are faster than `[]` and `{}`, which pydantic
    deep-copies for each table.
    """
    return _field(default, description=text, examples=list(examples) or None, **kwargs)


def restart_only_setting(default: Any, text: str, *examples: Any) -> Any:
    """Declare a key whose change takes effect only after a restart or `lb upgrade`."""
    return setting(default, text, *examples, json_schema_extra={"restart": True})


def internal_field(default: Any, alias: str) -> Any:
    """Declare a field that is passed between Accord's processes but is not a config key."""
    return _field(default, alias=alias, json_schema_extra={"internal": True})


def _field(default: Any, **kwargs: Any) -> Any:
    keyword = "default_factory" if callable(default) else "default"
    return Field(**{keyword: default}, **kwargs)


def fixed_default(field: FieldInfo) -> Any:
    """Return a key's default, or `PydanticUndefined` if it has none or it depends on the machine."""
    if field.default_factory is list:
        return []
    return {} if field.default_factory is dict else field.default


def config_keys(section: type[Section]) -> dict[str, FieldInfo]:
    """Return a section's config keys, without its internal fields."""
    return {name: field for name, field in section.model_fields.items() if not _is_internal(field)}


def find_section_type(annotation: Any) -> type[Section] | None:
    """Find the section in `dict[str, Listener]`, `Health | None`, `list[Backend] | None`."""
    if isinstance(annotation, type) and issubclass(annotation, Section):
        return annotation
    inner = (find_section_type(each) for each in get_args(annotation))
    return next((section for section in inner if section is not None), None)


def _is_internal(field: FieldInfo) -> bool:
    extra = field.json_schema_extra
    return isinstance(extra, dict) and bool(extra.get("internal"))


def needs_restart(field: FieldInfo | None) -> bool:
    """Whether a key was declared by `restart_only_setting`."""
    extra = field.json_schema_extra if field else None
    return isinstance(extra, dict) and bool(extra.get("restart"))
