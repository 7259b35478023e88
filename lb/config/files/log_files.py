"""Checks the files that the logs are written to."""

import glob
import os
from collections.abc import Iterator

from lb.config.sections.schema import Config
from lb.config.source.findings import ConfigFinding, warning
from lb.model import SITE_PLACEHOLDER
from lb.telemetry.log_receiver import parse_receiver


def log_files(config: Config) -> Iterator[tuple[str, str]]:
    """Yield the section and the absolute path of each log that goes to a file, rather than to a stream."""
    for key, output in (("log", config.log.output), ("access_log", config.access_log.output)):
        is_stream = output.startswith(("/dev/std", "/dev/fd/", "/proc/"))
        if os.path.isabs(output) and not is_stream and parse_receiver(output) is None:
            yield key, output


def site_log_files(config: Config) -> dict[str, str]:
    """Return the path of each site's access log, by the site's name."""
    template = config.access_log.site_output
    return (
        {site: template.replace(SITE_PLACEHOLDER, site) for site in config.site_names()} if template else {}
    )


def site_log_patterns(config: Config) -> list[str]:
    """Return paths whose last segments match all logs of sites, even rotated ones and those of old sites."""
    directory, name = os.path.split(config.access_log.site_output or "")
    stem, extension = os.path.splitext(glob.escape(name).replace(SITE_PLACEHOLDER, "*"))
    ends = (extension, f"{extension}[._-]*", f"[._-][0-9]*{extension}*")
    return [os.path.join(directory, stem + each) for each in ends] if name else []


def existing_site_logs(config: Config) -> Iterator[str]:
    """Yield the files that match `site_log_patterns`."""
    for directory, pattern in map(os.path.split, site_log_patterns(config)):
        yield from (os.path.join(directory, each) for each in glob.glob(pattern, root_dir=directory))


def log_file_warnings(config: Config, at_start: bool = False) -> Iterator[ConfigFinding]:
    """Warn about log files that this process could not write. At a start, the log writer does that."""
    if at_start:
        return
    outputs = [((key, "output"), output) for key, output in log_files(config)]
    if template := config.access_log.site_output:  # The template stands for the files that are yet to come.
        existing = filter(os.path.exists, site_log_files(config).values())
        outputs += [(("access_log", "site_output"), each) for each in (template, *existing)]
    for path, output in outputs:
        key, directory = ".".join(path), os.path.dirname(output)
        target = output if os.path.exists(output) else directory
        if not os.path.isdir(directory):
            yield warning(path, f"{key}: directory {directory} does not exist, so the log cannot be written")
        elif os.access(target, os.W_OK, effective_ids=True):
            continue
        elif os.statvfs(target).f_flag & os.ST_RDONLY:
            yield warning(
                path,
                f"{key}: {directory} is read-only, so the log cannot be written; under systemd,"
                " ProtectSystem allows logs only in /var/log/lb",
            )
        else:
            yield warning(path, f"{key}: Accord's user cannot write to {target}, so the log is lost")
