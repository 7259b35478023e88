"""The config schema of a route's `fastcgi` table."""

import re
from typing import Annotated, Any, Final, Literal

from lb.config.values.http_types import PathPattern, UrlPath
from lb.config.values.secrets import UnhashedSecret
from lb.config.values.section import File, OneOrMany, Section, setting
from lb.config.values.value_errors import quote_value, value_error
from lb.config.values.value_types import Text, ValueType

VARIABLE_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,255}")
# A fixed value would bypass the checks of the script, or truncate the body.
_RESERVED_VARIABLES: Final = {
    "SCRIPT_FILENAME": "set fastcgi.root and fallback instead",
    "PATH_TRANSLATED": "set fastcgi.root and fallback instead",
    "DOCUMENT_ROOT": "set fastcgi.root instead",
    "CONTENT_LENGTH": "remove it",
}


class BackendDirectory(Text):
    """A directory on a backend's machine, which Accord never opens."""

    description = 'absolute path, such as "/var/www/html"'

    def parse(self, value: object) -> str:
        """Accept an absolute path, and remove any trailing slash."""
        text = Text.parse(self, value)
        if not text.startswith("/"):
            hint = 'write the directory as the backend sees it, such as "/var/www/html"'
            raise value_error(f"{quote_value(text)} is not an absolute path", hint)
        return text.rstrip("/") or "/"


class FallbackPath(ValueType):
    """The value of `fallback`: the path of a page or a script, or false for neither."""

    description = 'URL path, such as "/index.html", or false'

    def parse(self, value: object) -> str | Literal[False]:
        """Accept a path or false."""
        return False if value is False else UrlPath().parse(value)

    def schema(self) -> dict[str, Any]:
        return {"anyOf": [UrlPath().schema(), {"const": False}]}


class VariableName(ValueType):
    """The name of a FastCGI variable."""

    description = 'variable name, such as "APP_ENV"'

    def parse(self, value: object) -> str:
        """Accept a name, unless Accord must set that variable itself."""
        name = self.require_str(value)
        if VARIABLE_NAME.fullmatch(name) is None:
            hint = "use only letters, digits and underscores"
            raise value_error(f"{quote_value(name)} is not a variable name", hint)
        if name in _RESERVED_VARIABLES:
            raise value_error(f"Accord sets {name} for each request", _RESERVED_VARIABLES[name])
        return name


class VariableValue(UnhashedSecret):
    """The value of a FastCGI variable. PHP-FPM reads one setting from each line of `PHP_VALUE`."""

    def check_characters(self, text: str) -> None:
        """Allow line breaks and tabs, which are harmless because FastCGI sends each value's length."""
        if not re.sub(r"[\t\r\n]", "", text).isprintable():
            raise value_error(
                "a variable must not contain control characters other than line breaks and tabs",
                "remove them, or use single quotes if the value has a backslash",
            )


class FastCgi(Section):
    """The scripts of a route whose backends use FastCGI."""

    noun = "a route's fastcgi"

    root: Annotated[str, BackendDirectory()] | None = setting(
        None,
        "The directory as the backends see it. Defaults to `files`, with symlinks resolved.",
        "/var/www/html",
    )
    scripts: OneOrMany[Annotated[str, PathPattern()]] = setting(
        list,
        "Path patterns, relative to the directory, of the `.php` files that may run besides `fallback`. Only"
        " a pattern that contains `uploads` applies below such a directory.",
        ["=/index.php", "/admin/"],
    )
    env: dict[Annotated[str, VariableName()], Annotated[str, VariableValue()]] = setting(
        dict,
        "Additional variables, whose values are treated as secrets. A value can have several lines.",
        {"APP_ENV": "production"},
    )
    env_file: File | None = setting(
        None,
        "File with further variables, one `NAME=value` per line. Quotes around a value are removed, and"
        " lines that start with `#` are ignored.",
        "php.env",
    )
