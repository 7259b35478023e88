"""Hints for permission errors: commands for root that give the service's user read access."""

import grp
import os
import pwd
import shlex
import stat
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from lb.fs.mounts import read_mounts

DYNAMIC_UIDS: Final = range(61184, 65520)  # the UIDs of systemd's DynamicUser
HOME_DIRECTORIES: Final = ("/home", "/root", "/run/user")  # systemd's ProtectHome hides these.
TEMPORARY_DIRECTORIES: Final = ("/tmp", "/var/tmp")  # systemd's PrivateTmp replaces these.


def permission_hint(error: OSError, *names: str, is_secret: bool = False) -> str:
    """
    Return a hint that makes `names` readable, or "" if neither permissions nor a sandbox are the cause.

    For a secret of Accord's own, the hint never adds the user to a group, which can read other files too.
    """
    absolute = [Path(os.path.abspath(name)) for name in names]
    real = [Path(os.path.realpath(name)) for name in names]
    if isinstance(error, FileNotFoundError) and (directory := _private_temporary_directory(real[0])):
        return f"PrivateTmp in the service's unit hides {directory}, so move the file to another directory"
    if not isinstance(error, PermissionError):
        return ""
    parents = [path for file in (*absolute, *real) for path in reversed(file.parents)]
    denied = [each for each in dict.fromkeys(parents) if not _has_access(os.X_OK, each)]
    denied += [each for each in real if not _has_access(os.R_OK | os.X_OK * os.path.isdir(each), each)]
    return _format_fix_commands(absolute, real, denied, is_secret) if denied else ""


def copy_hint(names: Sequence[str], user: int, group: int) -> str:
    """Return a hint that copies files or directories to a place where this user and group can read them."""
    if user in DYNAMIC_UIDS and not os.path.isdir(names[0]):
        return _credential_hint(names[0])
    commands, copies = [], []
    for name in names:
        copy = os.path.join("/srv" if os.path.isdir(name) else "/etc/lb", os.path.basename(name))
        while os.path.lexists(copy):
            copy += ".copy"
        commands.append(shlex.join(["cp", "-RL", name, copy]))
        copies.append(copy)
    paths = shlex.join(copies)
    if user in DYNAMIC_UIDS:
        commands.append(f"chmod -R o+rX {paths}")
    else:
        commands += [f"chgrp -R {group_name(group)} {paths}", f"chmod -R g+rX {paths}"]
    return f"run `{' && '.join(commands)}`, and use the copy instead"


def _format_fix_commands(absolute: list[Path], real: list[Path], denied: list[Path], is_secret: bool) -> str:
    """Return the commands that open up `denied`: directories, and files among `real`."""
    first, user = denied[0], os.geteuid()
    found = os.stat(first)
    if str(first) in HOME_DIRECTORIES and not stat.S_IMODE(found.st_mode):
        return f"ProtectHome in the service's unit hides {first}; `lb check` as root shows how to fix this"
    if found.st_uid == user:
        return f"`chmod u+rX {shlex.quote(str(first))}`"
    if user in DYNAMIC_UIDS and os.path.isdir(real[0]):
        return f"`chmod o+rX {shlex.join(map(str, denied))}`"
    if user in DYNAMIC_UIDS or first == Path("/root") or first.parent == Path("/home"):
        return copy_hint([*map(str, absolute)], user, os.getegid())
    is_shared = found.st_gid and found.st_mode & (stat.S_IRGRP if first in real else stat.S_IXGRP)
    if is_shared and is_secret:
        return copy_hint([*map(str, absolute)], user, os.getegid())
    group = group_name(found.st_gid if is_shared else os.getegid())
    flags = ""
    if first.name == "live" and (first.parent / "archive").is_dir():  # certbot's layout
        flags, denied = "-R ", [first, first.parent / "archive"]
    paths = shlex.join(map(str, denied))
    text = f"`chgrp {flags}{group} {paths} && chmod {flags}g+rX {paths}`"
    return f"{text}, then run `usermod -aG {group} {_user_name(user)}` and restart lb" if is_shared else text


def _credential_hint(name: str) -> str:
    """Return the hint for a dynamic user, which has no group that a file could belong to."""
    directory, base = os.path.split(name)
    return (
        f"add LoadCredential={base}:{name} with `systemctl edit lb`, and write the path as"
        f' "${{CREDENTIALS_DIRECTORY:-{directory}}}/{base}"'
    )


def _private_temporary_directory(path: Path) -> str:
    """Return the directory that contains `path` if systemd has replaced it for this process, or ""."""
    for directory in filter(path.is_relative_to, TEMPORARY_DIRECTORIES):
        try:
            mounts = read_mounts()
        except OSError:
            return ""
        point = os.fsencode(f"{directory}/")
        if any(each.point == point and b"/systemd-private-" in each.line for each in mounts):
            return directory
    return ""


def _has_access(mode: int, path: Path) -> bool:
    return os.access(path, mode, effective_ids=True)


def group_name(group: int) -> str:
    """Return a group's name, or its number if it has none."""
    try:
        return grp.getgrgid(group).gr_name
    except KeyError:
        return str(group)


def _user_name(user: int) -> str:
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return str(user)
