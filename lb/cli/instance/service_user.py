"""Find the user that the service runs as, so that `lb check` as root can test file access."""

from __future__ import annotations

import grp
import os
import pwd
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from lb.config.files.permission_hints import DYNAMIC_UIDS
from lb.config.source.find_file import DEFAULT_FILES

UNIT_DIRS = tuple(
    Path(each, "systemd/system") for each in ("/etc", "/run", "/usr/local/lib", "/usr/lib", "/lib")
)
_EXEC_START = re.compile(r"^ExecStart=\S*lb(?:\.cli)? run\b(.*)|^ExecStart=.* -m lb\.cli run\b(.*)")
_CONFIG_OPTION = re.compile(r"(?:-c|--config)[ =]*(\S+)")


@dataclass(frozen=True, slots=True)
class ServiceUser:
    """
    The service's user. `credential_files` lists the files that systemd reads for it
    (LoadCredential).
    """

    uid: int
    groups: tuple[int, ...]  # The primary group is first.
    credential_files: tuple[str, ...] = ()

    @contextmanager
    def impersonate(self) -> Iterator[None]:
        """Temporarily switch the effective user and groups to this user. Requires root."""
        saved_groups, group = os.getgroups(), os.getegid()
        try:
            os.setgroups(self.groups)
            os.setegid(self.groups[0])
            os.seteuid(self.uid)
            yield
        finally:
            os.seteuid(0)
            os.setegid(group)
            os.setgroups(saved_groups)


def find_service_user(config: str, data_dir: str) -> ServiceUser | None:
    """
    Return the user from the config's systemd unit, or else the owner of `data_dir`.

    Return None if the user is root or unknown.
    """
    for name, files in sorted(_files_by_unit().items()):
        lines = list(_read_lines(files))
        started = [found for line in lines if (found := _EXEC_START.match(line))]
        if not started:
            continue
        config_match = _CONFIG_OPTION.search(started[-1][1] or started[-1][2] or "")
        if os.path.realpath(config_match[1] if config_match else DEFAULT_FILES[-1]) == os.path.realpath(
            config
        ):
            return _user_from_unit(name.removesuffix(".service"), lines)
    with suppress(OSError, KeyError):
        return _user_from_passwd(pwd.getpwuid(os.stat(data_dir).st_uid))
    return None


def _files_by_unit() -> dict[str, list[Path]]:
    """Return the file of each systemd service, followed by its drop-in files."""
    units: dict[str, Path] = {}
    drop_ins: defaultdict[str, dict[str, Path]] = defaultdict(dict)
    for directory in reversed(UNIT_DIRS):  # A file overrides those of the same name in later directories.
        units |= {path.name: path for path in directory.glob("*.service") if path.is_file()}
        for path in directory.glob("*.service.d/*.conf"):
            drop_ins[path.parent.stem][path.name] = path
    return {
        name: [path, *(each for _, each in sorted(drop_ins[name].items()))] for name, path in units.items()
    }


def _read_lines(files: Sequence[Path]) -> Iterator[str]:
    for path in files:
        with suppress(OSError):
            yield from path.read_text(errors="replace").splitlines()


def _user_from_unit(name: str, lines: Sequence[str]) -> ServiceUser | None:
    settings: dict[str, list[str]] = {}
    for line in lines:
        key, equals, value = line.partition("=")
        if equals:
            settings[key.strip()] = [*settings.get(key.strip(), []), value.strip()] if value.strip() else []
    dynamic = settings.get("DynamicUser", ["no"])[-1:] in (["yes"], ["true"], ["1"], ["on"])
    user = settings.get("User", [name if dynamic else "root"])[-1:]
    group_names = [
        *settings.get("Group", [])[-1:],
        *" ".join(settings.get("SupplementaryGroups", [])).split(),
    ]
    groups = []
    for each in group_names:
        with suppress(KeyError):
            groups.append(int(each) if each.isdigit() else grp.getgrnam(each).gr_gid)
    credential_files = tuple(each.partition(":")[2] for each in settings.get("LoadCredential", []))
    found = None
    with suppress(KeyError, IndexError):
        found = _user_from_passwd(pwd.getpwuid(int(user[0])) if user[0].isdigit() else pwd.getpwnam(user[0]))
    if found is None and dynamic:
        found = ServiceUser(DYNAMIC_UIDS[0], (DYNAMIC_UIDS[0],))
    if found is None:
        return None
    primary = groups[:1] if settings.get("Group") else []
    return ServiceUser(found.uid, (*primary, *found.groups, *groups), credential_files)


def _user_from_passwd(user: pwd.struct_passwd) -> ServiceUser | None:
    if user.pw_uid == 0:
        return None
    return ServiceUser(user.pw_uid, tuple(os.getgrouplist(user.pw_name, user.pw_gid)))
