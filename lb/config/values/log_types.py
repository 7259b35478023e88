"""The value types of the log settings."""

import re
from typing import Any

from pydantic_core import core_schema

from lb.config.values.value_errors import quote_value, value_error
from lb.config.values.value_types import FileName, Text, ValueType, enum_or_other_schema
from lb.errors import OperatorError
from lb.model import SITE_PLACEHOLDER
from lb.telemetry.access_log_format import check_format, parse_field
from lb.telemetry.log_receiver import parse_receiver

_OUTPUT_KEYWORDS = {"stdout", "stderr", "off", "none", "-"}


class LogOutput(FileName):
    """A log destination: a keyword, a syslog server, journald or a path."""

    def describe(self) -> str:
        """List the keywords."""
        keywords = ", ".join(f'"{option}"' for option in self.options)
        return f'{keywords}, "syslog", "journald", a syslog URL or a path'

    def _resolve_path(self, name: str, info: core_schema.ValidationInfo) -> str:
        return name if parse_receiver(name) else FileName._resolve_path(self, name, info)

    def parse(self, value: object) -> str:
        """Parse a keyword or path. Another setting's keyword is not accepted as a path."""
        text = Text().parse(value)
        if text in _OUTPUT_KEYWORDS and text not in self.options:
            raise value_error(
                f"{quote_value(text)} is not one of {', '.join(self.options)}",
                f'write "./{text}" to use a file with that name',
            )
        if SITE_PLACEHOLDER in text:
            raise value_error(
                f"{SITE_PLACEHOLDER} is not replaced here, so all lines would go to one file",
                "for a file per site, set site_output in [access_log]",
            )
        try:
            parse_receiver(text)
        except OperatorError as error:
            raise value_error(error.message, error.hint) from None
        return text

    def schema(self) -> dict[str, Any]:
        others = sorted(_OUTPUT_KEYWORDS.difference(self.options))
        return enum_or_other_schema(self.options, {"type": "string", "minLength": 1, "not": {"enum": others}})


class SiteLogFile(FileName):
    """The name of each site's log file."""

    def parse(self, value: object) -> str:
        """Parse a path. Rollouts name sites, so a site must not choose the directory or the file's type."""
        text = FileName.parse(self, value)
        start, _, end = text.partition(SITE_PLACEHOLDER)
        has_extension = re.fullmatch(r"[^/{}]*[._][^\W_]+", end) is not None
        if "://" in start or re.search(r"[{}]", start) or not has_extension:
            raise value_error(
                "site_output must be a file whose name has {site} once, before a fixed extension",
                'write a path such as "/var/log/lb/{site}.access.log"',
            )
        return text


class LogFormat(ValueType):
    """The format of an access log line."""

    description = '"json", "combined" or a template such as "{client} {method} {path} {status}"'

    def parse(self, value: object) -> str:
        """Validate a format name or template."""
        text = self.require_str(value)
        try:
            check_format(text)
        except OperatorError as error:
            raise value_error(error.message, error.hint) from None
        return text

    def schema(self) -> dict[str, Any]:
        return enum_or_other_schema(("json", "combined"), {"type": "string", "pattern": r"\{"})


class LogField(ValueType):
    """A field of the JSON access log."""

    description = "access log field"

    def parse(self, value: object) -> str:
        """Validate a field's name."""
        try:
            return parse_field(self.require_str(value))
        except OperatorError as error:
            raise value_error(error.message, error.hint) from None
