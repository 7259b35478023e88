"""Find the user that the service runs as, so that `lb check` as root can test file access."""

from __future__ import annotations

import grp
import os
import pwd
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from lb.config.find import DEFAULT_FILES
from lb.config.permission_hints import DYNAMIC

UNITS = tuple(
    Path(each, "systemd/system") for each in ("/etc", "/run", "/usr/local/lib", "/usr/lib", "/lib")
)
_STARTS_US = re.compile(r"^ExecStart=\S*lb(?:\.cli)? run\b(.*)|^ExecStart=.* -m lb\.cli run\b(.*)")
_FILE = re.compile(r"(?:-c|--config)[ =]*(\S+)")


@dataclass(frozen=True, slots=True)
class ServiceUser:
    """The service's user. `lent` lists the files that systemd reads for it (LoadCredential)."""

    uid: int
    groups: tuple[int, ...]  # The primary group is first.
    lent: tuple[str, ...] = ()

    @contextmanager
    def in_our_place(self) -> Iterator[None]:
        """Temporarily switch the effective user and groups to this user. Requires root."""
        before, group = os.getgroups(), os.getegid()
        try:
            os.setgroups(self.groups)
            os.setegid(self.groups[0])
            os.seteuid(self.uid)
            yield
        finally:
            os.seteuid(0)
            os.setegid(group)
            os.setgroups(before)


def service_user(config: str, data_dir: str) -> ServiceUser | None:
    """
    Return the user from the config's systemd unit, or else the owner of `data_dir`.

    Return None if the user is root or unknown.
    """
    for name in sorted({path.name for folder in UNITS for path in folder.glob("*.service")}):
        lines = list(_lines(name))
        started = [found for line in lines if (found := _STARTS_US.match(line))]
        if not started:
            continue
        named = _FILE.search(started[-1][1] or started[-1][2] or "")
        if os.path.realpath(named[1] if named else DEFAULT_FILES[-1]) == os.path.realpath(config):
            return _of_unit(name.removesuffix(".service"), lines)
    with suppress(OSError, KeyError):
        return _known(pwd.getpwuid(os.stat(data_dir).st_uid))
    return None


def _lines(name: str) -> Iterator[str]:
    """Yield the lines of a systemd unit, followed by those of its drop-in files."""
    files = [path for folder in UNITS if (path := folder / name).is_file()][:1]
    added = {
        path.name: path for each in reversed(UNITS) for path in (each / f"{name}.d").glob("*.conf")
    }
    for path in (*files, *(added[key] for key in sorted(added))):
        with suppress(OSError):
            yield from path.read_text(errors="replace").splitlines()


def _of_unit(name: str, lines: Sequence[str]) -> ServiceUser | None:
    said: dict[str, list[str]] = {}
    for line in lines:
        key, equals, value = line.partition("=")
        if equals:
            said[key.strip()] = [*said.get(key.strip(), []), value.strip()] if value.strip() else []
    dynamic = said.get("DynamicUser", ["no"])[-1:] in (["yes"], ["true"], ["1"], ["on"])
    user = said.get("User", [name if dynamic else "root"])[-1:]
    more = [*said.get("Group", [])[-1:], *" ".join(said.get("SupplementaryGroups", [])).split()]
    groups = []
    for each in more:
        with suppress(KeyError):
            groups.append(int(each) if each.isdigit() else grp.getgrnam(each).gr_gid)
    lent = tuple(each.partition(":")[2] for each in said.get("LoadCredential", []))
    found = None
    with suppress(KeyError, IndexError):
        found = _known(pwd.getpwuid(int(user[0])) if user[0].isdigit() else pwd.getpwnam(user[0]))
    if found is None and dynamic:
        found = ServiceUser(DYNAMIC[0], (DYNAMIC[0],))
    if found is None:
        return None
    own = groups[:1] if said.get("Group") else []
    return ServiceUser(found.uid, (*own, *found.groups, *groups), lent)


def _known(user: pwd.struct_passwd) -> ServiceUser | None:
    if user.pw_uid == 0:
        return None
    return ServiceUser(user.pw_uid, tuple(os.getgrouplist(user.pw_name, user.pw_gid)))
