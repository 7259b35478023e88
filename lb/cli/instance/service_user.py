"""The user that runs Accord, whose file access `lb check` tests."""

import grp
import os
import pwd
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from lb.cli.instance.service_unit import ServiceUnit
from lb.config.files.permission_hints import DYNAMIC_UIDS
from lb.errors import OperatorError


class UnknownAccountError(OperatorError):
    """A unit names a user or a group that does not exist."""


@dataclass(frozen=True, slots=True)
class ServiceUser:
    """A user with the groups that a start of the service would give it."""

    name: str
    uid: int
    groups: tuple[int, ...]  # The primary group is first.
    home: str = "/"

    @contextmanager
    def impersonate(self) -> Iterator[None]:
        """Temporarily switch the effective user and groups to this user. Raise OSError unless root may."""
        saved_groups, group = os.getgroups(), os.getegid()
        os.setgroups(self.groups)
        try:
            os.setegid(self.groups[0])
            os.seteuid(self.uid)
            yield
        finally:
            os.seteuid(0)
            os.setegid(group)
            os.setgroups(saved_groups)


def user_of_unit(unit: ServiceUnit) -> ServiceUser:
    """Return the user that a service runs as, or raise UnknownAccountError."""
    is_dynamic = unit.is_enabled("DynamicUser")
    name = unit.value("User") or (unit.name.removesuffix(".service") if is_dynamic else "root")
    group = unit.value("Group")
    try:
        user = _from_passwd(pwd.getpwuid(int(name)) if name.isdigit() else pwd.getpwnam(name))
    except KeyError:
        if not is_dynamic:
            hint = f"create it with `useradd --system --user-group {name}`"
            raise UnknownAccountError(f"the service's user {name} does not exist", hint) from None
        user, group = ServiceUser(name, DYNAMIC_UIDS[0], (DYNAMIC_UIDS[0],)), ""
    primary = _group_id(group) if group else user.groups[0]
    groups = (primary, *user.groups[1:], *map(_group_id, unit.words("SupplementaryGroups")))
    return ServiceUser(user.name, user.uid, groups, user.home)


def owner_of(directory: str) -> ServiceUser | None:
    """Return the user that owns a directory, or None if that is root or unknown."""
    try:
        user = _from_passwd(pwd.getpwuid(os.stat(directory).st_uid))
    except OSError, KeyError:
        return None
    return user if user.uid else None


def _from_passwd(user: pwd.struct_passwd) -> ServiceUser:
    groups = dict.fromkeys((user.pw_gid, *os.getgrouplist(user.pw_name, user.pw_gid)))
    return ServiceUser(user.pw_name, user.pw_uid, tuple(groups), user.pw_dir)


def _group_id(name: str) -> int:
    try:
        return int(name) if name.isdigit() else grp.getgrnam(name).gr_gid
    except KeyError:
        hint = f"create it with `groupadd --system {name}`"
        raise UnknownAccountError(f"the service's group {name} does not exist", hint) from None
