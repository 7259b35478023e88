"""The type of a JSON object whose fields are not declared."""

from typing import Any

JsonDict = dict[str, Any]
