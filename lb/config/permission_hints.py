"""Hints for permission errors: commands for root that give the service's user read access."""

from __future__ import annotations

import grp
import os
import pwd
import shlex
import stat
from pathlib import Path
from typing import Final

DYNAMIC: Final = range(61184, 65520)  # the UIDs of systemd's DynamicUser
KEYS: Final = "ssl-cert"  # Debian's group for access to private keys


def cure(error: OSError, *names: str) -> str:
    """Return a hint that makes `names` readable, or "" if permissions are not the cause."""
    if not isinstance(error, PermissionError):
        return ""
    named = [Path(os.path.abspath(name)) for name in names]
    real = [Path(os.path.realpath(name)) for name in names]
    way = [place for file in (*named, *real) for place in reversed(file.parents)]
    barred = [each for each in dict.fromkeys(way) if not _may(os.X_OK, each)]
    barred += [each for each in real if not _may(os.R_OK, each)]
    return _opened(named, real, barred) if barred else ""


def _opened(named: list[Path], real: list[Path], barred: list[Path]) -> str:
    """Return the commands that open up `barred`: directories, and files among `real`."""
    first, user = barred[0], os.geteuid()
    if first == Path("/root") or first.parent == Path("/home"):
        words = ["install", "-D", "-m", "640", "-g", _group_for(user), "-t", "/etc/lb/certs"]
        copied = shlex.join([*words, *map(str, named)])
        return (
            f"{first} is a home directory: copy the files with `{copied}`, then use the copies in"
            " the config"
        )
    found = os.stat(first)
    if found.st_uid == user:
        return f"`chmod u+rX {shlex.quote(str(first))}`"
    shared = found.st_gid and found.st_mode & (stat.S_IRGRP if first in real else stat.S_IXGRP)
    group = _name_of(found.st_gid) if shared else _group_for(user)
    more = ""
    if first.name == "live" and (first.parent / "archive").is_dir():  # certbot's layout
        more, barred = "-R ", [first, first.parent / "archive"]
    places = shlex.join(map(str, barred))
    made = f"groupadd -rf {KEYS} && " if group == KEYS else ""
    text = f"`{made}chgrp {more}{group} {places} && chmod {more}g+rX {places}`"
    if user in DYNAMIC:
        return (
            f"{text}, then add SupplementaryGroups={group} with `systemctl edit lb` and restart"
            " the service"
        )
    if shared:
        return f"{text}, then run `usermod -aG {group} {_name_of_user(user)}` and restart lb"
    return text


def _may(do: int, place: Path) -> bool:
    return os.access(place, do, effective_ids=True)


def _group_for(user: int) -> str:
    """Return the group to assign a file to, so that `user` can read it without owning it."""
    return KEYS if user in DYNAMIC else _name_of(os.getegid())


def _name_of(group: int) -> str:
    try:
        return grp.getgrgid(group).gr_name
    except KeyError:
        return str(group)


def _name_of_user(user: int) -> str:
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return str(user)
