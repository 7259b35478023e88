"""Locates the config file. Separate from `load`, so that `lb run` need not import pydantic."""

import os
import stat
from collections.abc import Mapping

from lb.errors import UsageError

SYSTEMD_RUNTIME_DIR = "/run/systemd/system"  # It exists only while systemd manages the machine.
SERVICE_CONFIG = "/etc/lb/lb.toml"
DEFAULT_FILES = ("lb.toml", SERVICE_CONFIG)


def find_config(given: str | None, environ: Mapping[str, str]) -> str:
    """Return `given`, else $LB_CONFIG, ./lb.toml or /etc/lb/lb.toml. Raises UsageError."""
    explicit = given or environ.get("LB_CONFIG")
    if explicit:
        return explicit
    for path in DEFAULT_FILES:
        if os.path.exists(path):
            if _is_untrusted(path):
                raise UsageError(
                    f"{os.path.abspath(path)} is owned by another user and is in a world-writable directory",
                    "if you trust this file, specify it with -c",
                )
            return path
    raise UsageError(
        f"no config file found: tried $LB_CONFIG, ./{', '.join(DEFAULT_FILES)}",
        'specify one with -c, or create one with "lb init"',
    )


def state_directory(environ: Mapping[str, str]) -> str:
    """Return where `lb run --tls` stores keys: the service's directory, or else the user's."""
    if given := environ.get("STATE_DIRECTORY", "").partition(":")[0]:
        return given
    home = environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return os.path.join(os.path.abspath(home), "accord-lb")


def is_systemd_running() -> bool:
    """Whether systemd manages this machine, unlike in most containers and image builds (sd_booted(3))."""
    return os.path.isdir(SYSTEMD_RUNTIME_DIR)


def _is_untrusted(path: str) -> bool:
    """Whether another non-root user owns this file in a world-writable directory like /tmp."""
    directory = os.stat(os.path.dirname(os.path.abspath(path)))
    return bool(directory.st_mode & stat.S_IWOTH) and os.stat(path).st_uid not in (0, os.geteuid())
