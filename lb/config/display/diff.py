"""Describes the differences between two configs, and which of them need a restart."""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import field
from typing import Any

from lb.config.display import toml_writer
from lb.config.display.sites_grouping import SiteParts, group_routes_by_site
from lb.config.files.error_pages import page_digests
from lb.config.sections.schema import Config, Route
from lb.config.validation.validate import section_class_at_path
from lb.config.values.secrets import DUMP_DIGESTS, redact_passwords, strip_secret_fingerprints
from lb.config.values.section import Section, needs_restart
from lb.support.fast_dataclass import dataclass

NAMED_SECTIONS = ("site", "listener", "route", "upstream")  # Each of their entries is a table.
TOKENS_KEY = "admin.tokens"
CODE_KEY = "plugins.code"
VALUE_CHARS_MAX = 200  # characters of a value that are quoted in a change


@dataclass(frozen=True, slots=True)
class ConfigDiff:
    """
    Changes that a reload applies (`changed`), and those that need a restart or `lb upgrade`.

    `backend_by_line` maps each line of `changed` that concerns a backend to (upstream, backend
    key).
    """

    changed: list[str] = field(default_factory=list)
    needs_restart: list[str] = field(default_factory=list)
    backend_by_line: dict[str, tuple[str, str]] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return bool(self.changed or self.needs_restart)


def diff(old: Config, new: Config) -> ConfigDiff:
    """Compare two configurations, key by key, in the order of the schema."""
    changes = ConfigDiff()
    before, after = (
        each.model_dump(mode="json", context=DUMP_DIGESTS, exclude=set(NAMED_SECTIONS)) for each in (old, new)
    )
    auth_keys = cluster_auth_keys_needing_restart(old, new)
    for key in Config.model_fields:
        if key in ("site", "site_defaults", "upstream_defaults"):
            continue  # Their effects appear in the individual listeners, routes and upstreams.
        if key in NAMED_SECTIONS:
            tables = getattr(old, key), getattr(new, key)
            if key == "route":
                (flat_before, sites_before), (flat_after, sites_after) = map(group_routes_by_site, tables)
                changes.changed.extend(_diff_sites(sites_before, sites_after))
                tables = flat_before, flat_after
            for line, backend in _diff_named_tables(key, *tables):
                changes.changed.append(line)
                if backend is not None:
                    changes.backend_by_line[line] = backend
            continue
        for path, line in _diff_values(key, before[key], after[key]):
            if _needs_restart(path) or (auth_keys and path.startswith(auth_keys)):
                changes.needs_restart.append(line)
            else:
                changes.changed.append(line)
    changes.changed.extend(describe_edited_pages(page_digests(old), page_digests(new)))
    changes.changed.extend(describe_edited_tables(old.plugins.table_files, new.plugins.table_files))
    return changes


def describe_edited_pages(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    """Name the error pages whose content differs between two results of `page_digests`."""
    return _describe_edited_files("error page", old, new)


def describe_edited_tables(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    """Name the files whose content differs between two values of `Plugins.table_files`."""
    return _describe_edited_files("redirect_map file", old, new)


def _describe_edited_files(kind: str, old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    return [f"{kind} {file} has new content" for file in new if old.get(file, new[file]) != new[file]]


def keys_needing_restart(running: Config, wanted: Config) -> list[str]:
    """Return the keys whose `wanted` values take effect only at a restart. This is fast with any config."""
    old, new = (each.model_copy(update={key: {} for key in NAMED_SECTIONS}) for each in (running, wanted))
    keys = [line.partition(" ")[0] for line in diff(old, new).needs_restart]
    # An upgrade replaces "auto" with a number.
    if running.instance.worker_count() == wanted.instance.worker_count():
        return [key for key in keys if key != "instance.workers"]
    return keys


def _diff_named_tables(
    section: str, old: Mapping[str, Section], new: Mapping[str, Section]
) -> Iterator[tuple[str, tuple[str, str] | None]]:
    for name in sorted(each for each in old.keys() | new.keys() if old.get(each) is not new.get(each)):
        if name not in old:
            yield f"{section}.{name} added", None
        elif name not in new:
            yield f"{section}.{name} removed", None
        else:
            before, after = _dump_differing_keys(old[name], new[name])
            backends = before.pop("backends", None), after.pop("backends", None)
            for _, line in _diff_values(f"{section}.{name}", before, after):
                yield line, None
            for line, key in _diff_backends(f"{section}.{name}.backends", *backends):
                yield line, None if key is None else (name, key)


def _diff_sites(old: Mapping[str, SiteParts], new: Mapping[str, SiteParts]) -> Iterator[str]:
    """Describe the changes to the routes of sites in terms of the keys that generate those routes."""
    for name in sorted(old.keys() | new.keys()):
        if name not in old or name not in new:
            yield f"site.{name} {'added' if name in new else 'removed'}"
            continue
        before, after = old[name], new[name]
        main = _dump_site_routes(before.main, after.main)
        keys = (dump | site.generating_keys() for dump, site in zip(main, (before, after), strict=True))
        yield from (line for _, line in _diff_values(f"site.{name}", *keys))
        if bool(before.redirecting) != bool(after.redirecting):
            yield f"site.{name} {'now' if after.redirecting else 'no longer'} redirects to HTTPS"
        for route in sorted(before.nested.keys() | after.nested.keys()):
            path = f"site.{name}.route.{route}"
            if route not in before.nested or route not in after.nested:
                yield f"{path} {'added' if route in after.nested else 'removed'}"
            else:
                dumps = _dump_site_routes(before.nested[route], after.nested[route])
                yield from (line for _, line in _diff_values(path, *_without_site_changes(dumps, main)))


def _dump_site_routes(old: Route, new: Route) -> list[dict[str, Any]]:
    """Dump the differences of a site's route, without the hosts and listeners, which are the site's."""
    dumps = [{}, {}] if old is new else _dump_differing_keys(old, new)
    return [{key: value for key, value in each.items() if key not in ("host", "listener")} for each in dumps]


def _without_site_changes(route: list[dict[str, Any]], site: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Remove from the old and new dumps of a nested route the changes that it inherits from its site."""
    pairs = list(zip(route, site, strict=True))
    inherited = {key for key in site[0] if all(own.get(key) == shared.get(key) for own, shared in pairs)}
    own = [{key: value for key, value in each.items() if key not in inherited} for each in route]
    if "plugins" in own[0] and "plugins" in site[0]:
        for dump, shared in zip(own, site, strict=True):
            dump["plugins"] = [each for each in dump["plugins"] if each not in shared["plugins"]]
    return own


def _dump_differing_keys(old: Section, new: Section) -> list[dict[str, Any]]:
    """Dump two versions of a table without the keys that are equal, because dumping is slow."""
    before, after = vars(old), vars(new)
    keys = {key for key, value in before.items() if value is not after[key] and value != after[key]}
    dumps = [each.model_dump(mode="json", context=DUMP_DIGESTS, include=keys) for each in (old, new)]
    for key in keys & dumps[1].keys():
        # The defaults of a new table are no news.
        if before[key] is None and isinstance(after[key], Section):
            own = after[key].model_dump(exclude_defaults=True)
            dumps[1][key] = {name: value for name, value in dumps[1][key].items() if name in own}
    return [redact_passwords(each, marked=True) for each in dumps]


def _diff_values(path: str, old: Any, new: Any) -> Iterator[tuple[str, str]]:
    """Yield (key path, description) per difference, recursing into tables that both have."""
    if old == new:
        return
    if path == TOKENS_KEY:
        yield from _diff_tokens(old, new)
    elif path == CODE_KEY:
        yield from ((path, line) for line in describe_code_changes(old, new))
    elif path.endswith(".tls") and isinstance(old, list) and isinstance(new, list):
        yield from ((path, line) for line in _diff_certificates(path, old, new))
    elif path.endswith((".plugins", "plugins.use")) and _lists_plugins(old) and _lists_plugins(new):
        yield from ((path, line) for line in _diff_plugin_entries(path, old, new))
    elif isinstance(old, dict) and isinstance(new, dict):
        for key in old | new:
            yield from _diff_values(f"{path}.{key}", old.get(key), new.get(key))
    else:
        yield from ((path, line) for line in _describe_replacement(path, old, new))


def _describe_replacement(path: str, old: Any, new: Any) -> Iterator[str]:
    if old is None:
        yield f"{path} set to {_format_value(new)}"
    elif new is None:
        yield f"{path} no longer set"
    elif _is_long_list_with_other_entries(old, new):
        yield from _diff_entries(path, old, new)
    else:
        yield f"{path} {_format_value(old)} -> {_format_value(new)}"


def _is_long_list_with_other_entries(old: Any, new: Any) -> bool:
    """Whether quoting two lists of strings could cut off the entries in which they differ."""
    if not all(isinstance(each, list) and all(isinstance(x, str) for x in each) for each in (old, new)):
        return False
    return set(old) != set(new) and any(len(_format_value(each)) > VALUE_CHARS_MAX for each in (old, new))


def _diff_entries(path: str, old: list[str], new: list[str]) -> Iterator[str]:
    for sign, entries, others in (("-", old, set(new)), ("+", new, set(old))):
        if own := [each for each in entries if each not in others]:
            yield f"{path} {sign} {_format_value(own)}"


def _diff_tokens(old: Any, new: Any) -> Iterator[tuple[str, str]]:
    before, after = ({each["name"]: each for each in tokens} for tokens in (old, new))
    for name in before | after:
        if name not in after:
            yield TOKENS_KEY, f"{TOKENS_KEY} - {name}"
        elif name not in before:
            yield TOKENS_KEY, f"{TOKENS_KEY} + {name}"
        else:
            for path, line in _diff_values(f"{TOKENS_KEY} {name}", before[name], after[name]):
                is_secret = path.endswith(".token")
                yield TOKENS_KEY, f"{TOKENS_KEY} {name}: token changed" if is_secret else line


def _diff_certificates(path: str, old: Any, new: Any) -> Iterator[str]:
    """List the certificates that a listener gains and loses, which include those of its sites."""
    before, after = ([*_describe_certificates(each)] for each in (old, new))
    removed, added = set(before) - set(after), set(after) - set(before)
    yield from (f"{path} - {each}" for each in before if each in removed)
    yield from (f"{path} + {each}" for each in after if each in added)
    if [each for each in before if each not in removed] != [each for each in after if each not in added]:
        yield f"{path} has its certificates in a new order, starting with {after[0]}"


def _describe_certificates(entries: Any) -> Iterator[str]:
    for entry in entries:
        yield from (f"{name} (ACME)" for name in entry.get("acme", ()))
        yield from (f"{name} (self-signed)" for name in entry.get("self_signed", ()))
        if "cert" in entry:
            hosts = f" for {_format_value(entry['hosts'])}" if "hosts" in entry else ""
            yield f"{entry['cert']} (key {entry['key']}){hosts}"
        elif not entry:  # See `Certificate.runtime`.
            yield "runtime host names (ACME)"


def _lists_plugins(value: Any) -> bool:
    if not value or not isinstance(value, list):
        return False
    return all(isinstance(each, dict) and "use" in each for each in value)


def _diff_plugin_entries(path: str, old: Any, new: Any) -> Iterator[str]:
    """Describe each entry and setting separately, because a whole list is too long to quote."""
    before, after = _entries_by_label(old), _entries_by_label(new)
    for label in before | after:
        if label not in after:
            yield f"{path} - {label}"
        elif label not in before:
            yield f"{path} + {_format_value(after[label])}"
        else:
            for key in before[label] | after[label]:
                values = before[label].get(key), after[label].get(key)
                yield from (line for _, line in _diff_values(f"{path} {label}: {key}", *values))
    if [each for each in before if each in after] != [each for each in after if each in before]:
        yield f"{path} now run in the order {', '.join(after)}"


def _entries_by_label(entries: Any) -> dict[str, Any]:
    """Label plugin entries by name. The second entry of a plugin is "NAME#2"."""
    counts: Counter[str] = Counter()
    labelled = {}
    for entry in entries:
        name = entry["use"]
        counts[name] += 1
        labelled[name if counts[name] == 1 else f"{name}#{counts[name]}"] = entry
    return labelled


def describe_code_changes(old: dict[str, str], new: dict[str, str]) -> Iterator[str]:
    """Compare digests of code by name. "health_check:greeting" is a health check, and "tea" a plugin."""
    for name in old | new:
        if old.get(name) != new.get(name):
            kind, _, short_name = name.rpartition(":")
            change = "removed" if name not in new else "added" if name not in old else "has new code"
            yield f"{kind.replace('_', ' ') or 'plugin'} {short_name} {change}"


def _diff_backends(path: str, old: Any, new: Any) -> Iterator[tuple[str, str | None]]:
    if old is None or new is None:
        if old is not None:
            yield f"{path} no longer set: the config file no longer manages these backends", None
        elif new is not None:
            yield f"{path} set: {len(new)} listed", None
        return
    before = {_backend_key(backend): backend for backend in old}
    after = {_backend_key(backend): backend for backend in new}
    for key in before | after:
        if key not in after:
            yield f"{path} - {key}", key
        elif key not in before:
            yield f"{path} + {key}", key
        else:
            for _, line in _diff_values(f"{path} {key}", before[key], after[key]):
                yield line.replace(f"{path} {key}.", f"{path} {key}: "), key


def _backend_key(backend: Mapping[str, Any]) -> str:
    return str(backend["name"] or backend["address"])


def _format_value(value: Any) -> str:
    text = strip_secret_fingerprints(toml_writer.format_value(value))
    return text if len(text) <= VALUE_CHARS_MAX else f"{text[:VALUE_CHARS_MAX]}..."


def cluster_auth_keys_needing_restart(old: Config, new: Config) -> tuple[str, ...]:
    """
    Return the `[cluster]` keys that need a restart because the authentication mode changes.

    A new secret applies immediately. Removing it does not, because the listen address stays bound.
    """
    if old.cluster is None or new.cluster is None or old.cluster.security == new.cluster.security:
        return ()
    return ("cluster.tls", "cluster.secret")


def _needs_restart(path: str) -> bool:
    parts = path.split(".")
    for length in range(len(parts)):
        found = section_class_at_path(parts[:length]).model_fields.get(parts[length])
        # Adding or removing a table may need a restart even if most of its keys do not.
        if needs_restart(found) and (length or len(parts) == 1):
            return True
    return False
