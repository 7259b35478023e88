"""The User-Agent of Accord's own requests. Some firewalls refuse a request without one."""

from typing import Final

from lb import __version__

USER_AGENT: Final = f"accord-lb/{__version__}"
