"""As whom a config is going to be read: root may read all, and the service may not."""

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
from lb.config.permissions import DYNAMIC

UNITS = tuple(
    Path(each, "systemd/system") for each in ("/etc", "/run", "/usr/local/lib", "/usr/lib", "/lib")
)
_STARTS_US = re.compile(r"^ExecStart=\S*lb(?:\.cli)? run\b(.*)|^ExecStart=.* -m lb\.cli run\b(.*)")
_FILE = re.compile(r"(?:-c|--config)[ =]*(\S+)")


@dataclass(frozen=True, slots=True)
class ServiceUser:
    """Whom the service runs as; `lent` are files that systemd reads for it (LoadCredential)."""

    uid: int
    groups: tuple[int, ...]  # The first is its own.
    lent: tuple[str, ...] = ()

    @contextmanager
    def in_our_place(self) -> Iterator[None]:
        """Read files as that user. Only root can, and is itself again afterwards."""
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
    """Return whom a file is for: its unit says so, or else the owner of its data_dir. Or nobody."""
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
    """Yield what a unit says, and then what is added to it."""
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
