"""The syntax of a line of `fastcgi.env_file`."""

import re
from typing import Final

from lb.config.sections.fastcgi import VARIABLE_NAME

_QUOTED_WITH_COMMENT: Final = re.compile(r"""("(?:[^"\\]|\\.)*+"|'[^']*+')\s++#.*""")
_ESCAPE: Final = re.compile(r'\\(["\\$])')  # Those on which the shell, systemd and dotenv agree.


def split_assignment(line: str) -> tuple[str, str] | None:
    """Return the name and the value of `NAME=value`, without enclosing quotes, or None for another line."""
    name, equals, value = line.strip().removeprefix("export ").partition("=")
    if not equals or not VARIABLE_NAME.fullmatch(name):
        return None
    value = value.strip()
    if commented := _QUOTED_WITH_COMMENT.fullmatch(value):
        value = commented[1]
    if len(value) < 2 or value[0] not in "\"'" or value[-1] != value[0]:
        return name, value
    return name, _ESCAPE.sub(r"\1", value[1:-1]) if value[0] == '"' else value[1:-1]
