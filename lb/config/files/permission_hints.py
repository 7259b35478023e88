"""Hints for permission errors: commands for root that give the service's user read access."""

from __future__ import annotations

import grp
import os
import pwd
import shlex
import stat
from pathlib import Path
from typing import Final

DYNAMIC_UIDS: Final = range(61184, 65520)  # the UIDs of systemd's DynamicUser
KEY_GROUP: Final = "ssl-cert"  # Debian's group for access to private keys


def permission_hint(error: OSError, *names: str) -> str:
    """Return a hint that makes `names` readable, or "" if permissions are not the cause."""
    if not isinstance(error, PermissionError):
        return ""
    absolute = [Path(os.path.abspath(name)) for name in names]
    real = [Path(os.path.realpath(name)) for name in names]
    parents = [path for file in (*absolute, *real) for path in reversed(file.parents)]
    denied = [each for each in dict.fromkeys(parents) if not _has_access(os.X_OK, each)]
    denied += [each for each in real if not _has_access(os.R_OK, each)]
    return _format_fix_commands(absolute, real, denied) if denied else ""


def _format_fix_commands(absolute: list[Path], real: list[Path], denied: list[Path]) -> str:
    """Return the commands that open up `denied`: directories, and files among `real`."""
    first, user = denied[0], os.geteuid()
    if first == Path("/root") or first.parent == Path("/home"):
        argv = ["install", "-D", "-m", "640", "-g", _group_granting_read_access(user), "-t", "/etc/lb/certs"]
        copied = shlex.join([*argv, *map(str, absolute)])
        return (
            f"{first} is a home directory: copy the files with `{copied}`, then use the copies in the config"
        )
    found = os.stat(first)
    if found.st_uid == user:
        return f"`chmod u+rX {shlex.quote(str(first))}`"
    shared = found.st_gid and found.st_mode & (stat.S_IRGRP if first in real else stat.S_IXGRP)
    group = _group_name(found.st_gid) if shared else _group_granting_read_access(user)
    flags = ""
    if first.name == "live" and (first.parent / "archive").is_dir():  # certbot's layout
        flags, denied = "-R ", [first, first.parent / "archive"]
    paths = shlex.join(map(str, denied))
    groupadd = f"groupadd -rf {KEY_GROUP} && " if group == KEY_GROUP else ""
    text = f"`{groupadd}chgrp {flags}{group} {paths} && chmod {flags}g+rX {paths}`"
    if user in DYNAMIC_UIDS:
        return (
            f"{text}, then add SupplementaryGroups={group} with `systemctl edit lb` and restart the service"
        )
    if shared:
        return f"{text}, then run `usermod -aG {group} {_user_name(user)}` and restart lb"
    return text


def _has_access(mode: int, path: Path) -> bool:
    return os.access(path, mode, effective_ids=True)


def _group_granting_read_access(user: int) -> str:
    """Return the group to assign a file to, so that `user` can read it without owning it."""
    return KEY_GROUP if user in DYNAMIC_UIDS else _group_name(os.getegid())


def _group_name(group: int) -> str:
    try:
        return grp.getgrgid(group).gr_name
    except KeyError:
        return str(group)


def _user_name(user: int) -> str:
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return str(user)
