"""
Finds the systemd service that runs a config file, and reads its settings and its environment.

This module reads the unit's files, so it also works while systemd is not running, as in an image build.
The syntax is that of systemd.syntax(7), systemd.unit(5) and systemd.exec(5).
"""

import os
import re
import shlex
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from glob import glob, has_magic
from pathlib import Path

from lb.config.source.find_file import DEFAULT_FILES

UNIT_DIRS = (
    Path("/etc/systemd/system.control"),
    *(Path(each, "systemd/system") for each in ("/etc", "/run", "/usr/local/lib", "/usr/lib", "/lib")),
)
# systemd creates these directories for the service's user, below the given parents.
MANAGED_DIRECTORIES = {"State": "/var/lib", "Runtime": "/run", "Logs": "/var/log", "Cache": "/var/cache"}
DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_RUN_COMMAND = re.compile(r"(?:^|[/\s])lb(?:\.cli)?\s+run\b(.*)")
_CONFIG_OPTION = re.compile(r"""\s(?:-c|--config)[ =]*["']?([^\s"']+)""")
_COMMAND_VARIABLE = re.compile(r"\$\{?(\w+)\}?")
# An assignment in an environment file. Quoted parts can span lines, and only come before unquoted text.
_QUOTED = re.compile(r"""'([^']*)'|(?<!\\)"((?:[^"\\]|\\.)*)\"""", re.DOTALL)
_ASSIGNMENT = re.compile(
    r"""^[ \t]*(?P<name>[A-Za-z_]\w*)[ \t]*=[ \t]*"""
    r"""(?P<quoted>(?:(?:'[^']*'|"(?:[^"\\]|\\.)*")[ \t]*)*)(?P<plain>(?:[^\n\\]|\\.)*)""",
    re.MULTILINE | re.DOTALL,
)


@dataclass(frozen=True, slots=True)
class ServiceUnit:
    """
    A systemd service.

    Attributes:
        name: The unit's full name, such as "lb.service".
        path: The unit file.
        settings: The values of each key in `[Service]`, including those of drop-in files, in order.
    """

    name: str
    path: str
    settings: Mapping[str, Sequence[str]]

    def values(self, key: str) -> Sequence[str]:
        """Return the value of each line that sets `key`."""
        return self.settings.get(key, ())

    def value(self, key: str) -> str:
        """Return the last value of `key`, or ""."""
        return "".join(self.values(key)[-1:])

    def words(self, key: str) -> list[str]:
        """Return the items of a setting whose lines are lists."""
        words = []
        for line in self.values(key):
            with suppress(ValueError):  # systemd also ignores a line with an unclosed quote.
                words += shlex.split(line)
        return words

    def is_enabled(self, key: str) -> bool:
        """Whether a boolean setting is true."""
        return self.value(key).lower() in ("yes", "y", "true", "t", "on", "1")

    def directories(self, kind: str) -> list[str]:
        """Return the directories of one kind in `MANAGED_DIRECTORIES`."""
        names = (each.partition(":")[0] for each in self.words(f"{kind}Directory"))
        return [os.path.join(MANAGED_DIRECTORIES[kind], name) for name in names]

    def environment_files(self) -> list[str]:
        """Return the names of the environment files, which may be glob patterns."""
        return [each.removeprefix("-") for each in self.values("EnvironmentFile")]

    def environment(self) -> dict[str, str]:
        """Return the variables that a start would set. Raise OSError if a file is unusable."""
        environ = {"PATH": DEFAULT_PATH}
        for kind in MANAGED_DIRECTORIES:
            if directories := self.directories(kind):
                environ[f"{kind.upper()}_DIRECTORY"] = ":".join(directories)
        if names := self.words("ConfigurationDirectory"):
            environ["CONFIGURATION_DIRECTORY"] = ":".join(f"/etc/{name}" for name in names)
        environ |= (each.partition("=")[::2] for each in self.words("Environment") if "=" in each)
        for setting, name in zip(self.values("EnvironmentFile"), self.environment_files(), strict=True):
            for file in (sorted(glob(name)) if has_magic(name) else []) or [name]:
                if os.path.exists(file) or not setting.startswith("-"):
                    environ |= parse_environment_file(Path(file).read_text(errors="surrogateescape"))
        for name in self.words("UnsetEnvironment"):
            environ.pop(name, None)
        return environ

    def config_path(self) -> str:
        """Return the config file that the unit gives to `lb run`, or "" if it runs something else."""
        command = _RUN_COMMAND.search(self.value("ExecStart"))
        if command is None:
            return ""
        environ: dict[str, str] = {}
        with suppress(OSError):  # The check reports this, if the config can be identified without the file.
            environ = self.environment()
        arguments = _COMMAND_VARIABLE.sub(lambda found: environ.get(found[1], ""), command[1])
        directory = self.value("WorkingDirectory").removeprefix("-") or "/"
        option = _CONFIG_OPTION.search(arguments)
        if given := option[1] if option else environ.get("LB_CONFIG"):
            return os.path.join(directory, given)
        if "--to" in arguments or "--files" in arguments:
            return ""
        defaults = (os.path.join(directory, each) for each in DEFAULT_FILES)
        return next(filter(os.path.exists, defaults), DEFAULT_FILES[-1])

    def contains_process(self, pid: str = "self") -> bool:
        """Whether a process is part of the service. This process is, if it runs as `ExecStartPre`."""
        with suppress(OSError):
            return self.name in re.split("[/\n]", Path(f"/proc/{pid}/cgroup").read_text(errors="replace"))
        return False


def find_service_unit(config: str) -> ServiceUnit | None:
    """Return the service that runs the config file `config`, if there is one."""
    for name, files in sorted(_files_by_unit().items()):
        unit = ServiceUnit(name, str(files[0]), _read_settings(name, files))
        if (path := unit.config_path()) and os.path.realpath(path) == os.path.realpath(config):
            return unit
    return None


def parse_environment_file(text: str) -> dict[str, str]:
    """Return the variables of an `EnvironmentFile`. Unlike a shell, systemd expands nothing in it."""
    variables = {}
    for found in _ASSIGNMENT.finditer(text.replace("\r\n", "\n")):
        parts = [
            single or _unescape(double, '["$`\\\\]') for single, double in _QUOTED.findall(found["quoted"])
        ]
        variables[found["name"]] = "".join(parts) + _unescape(found["plain"].rstrip(), ".")
    return variables


def _unescape(text: str, characters: str) -> str:
    """Join continued lines, and remove the backslash before each character that matches `characters`."""
    return re.sub(rf"\\(?:\n|({characters}))", r"\1", text)


def _files_by_unit() -> dict[str, list[Path]]:
    """Return the file of each service, followed by its drop-in files."""
    units: dict[str, Path] = {}
    instances: set[str] = set()
    drop_ins: defaultdict[str, dict[str, Path]] = defaultdict(dict)
    for directory in reversed(UNIT_DIRS):  # A file overrides those of the same name in later directories.
        units |= {path.name: path for path in directory.glob("*.service") if os.path.isfile(path)}
        instances.update(path.name for path in directory.glob("*.wants/*@?*.service"))
        for path in directory.glob("*service.d/*.conf"):
            drop_ins[path.parent.stem][path.name] = path
    files = {}
    for name in {*units, *instances}:
        template = name.partition("@")[0] + "@.service"
        if name != template and (file := units.get(name) or units.get(template)):
            merged = drop_ins["service"] | drop_ins[template] | drop_ins[name]
            files[name] = [file, *(each for _, each in sorted(merged.items()))]
    return files


def _read_settings(name: str, files: Sequence[Path]) -> dict[str, list[str]]:
    stem = name.removesuffix(".service")
    prefix, _, instance = stem.partition("@")
    specifiers = {"%": "%", "n": name, "N": stem, "p": prefix, "i": instance, "d": credentials_path(name)}
    specifiers |= {"E": "/etc", "S": "/var/lib", "t": "/run", "L": "/var/log", "C": "/var/cache"}
    specifiers |= {"H": os.uname().nodename, "l": os.uname().nodename.partition(".")[0]}
    settings: dict[str, list[str]] = {}
    for path in files:
        for key, written in _service_assignments(path):
            value = re.sub("%(.)", lambda found: specifiers.get(found[1], found[0]), written)
            settings[key] = [*settings.get(key, []), value] if value else []  # An empty value resets a list.
    return settings


def credentials_path(name: str) -> str:
    """Return the directory in which systemd shows the credentials to the service `name`."""
    return f"/run/credentials/{name}"


def _service_assignments(path: Path) -> Iterator[tuple[str, str]]:
    """Yield each key and value in the `[Service]` section of a file."""
    try:
        text = path.read_text(errors="replace")
    except OSError:  # It may be private to another service.
        return
    section = ""
    for line in re.sub(r"(?m)^[ \t]*[#;].*\n?", "", text).replace("\\\n", " ").splitlines():
        key, equals, value = line.strip().partition("=")
        if key.startswith("["):
            section = key
        elif equals and section == "[Service]":
            yield key.strip(), value.strip()
