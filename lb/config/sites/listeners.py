"""Assigns listeners to sites, creates the implicit listeners, and gives them the sites' certificates."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import field

from lb.config.sections.acme import Acme, needs_self_signed_cert
from lb.config.sections.sites_schema import Site
from lb.config.sites.output import Expansion, PlacedSite, Table, Written, internal_keys
from lb.config.source.toml_positions import Path
from lb.config.values.addresses import is_host_name
from lb.config.values.value_errors import quote_value
from lb.model import TCP
from lb.support.error_text import did_you_mean
from lb.support.fast_dataclass import dataclass
from lb.support.host_port import split_host_port


def add_implicit_listeners(expansion: Expansion, sites: Mapping[str, Site]) -> None:
    """Create the listeners on ports 80 and 443, unless the config has an HTTP listener."""
    if not sites or http_listeners(expansion.tree):
        return
    expansion.add("listener", "http", {"address": ":80"}, ("site", next(iter(sites))))
    if with_tls := next((name for name, site in sites.items() if site.tls is not None), None):
        expansion.add("listener", "https", {"address": ":443", "tls": True}, ("site", with_tls))


def http_listeners(tree: Table) -> dict[str, bool]:
    """Return whether each HTTP listener of an unvalidated tree uses TLS."""
    return {
        name: table.get("tls") not in (None, False, "false", [])
        for name, table in tree["listener"].items()
        if isinstance(table, dict) and table.get("protocol") != TCP
    }


def place_site(
    expansion: Expansion, name: str, site: Site, written: Written, listeners: Mapping[str, bool]
) -> PlacedSite:
    """Find a site's listeners among `listeners`, which is the result of `http_listeners`."""
    unknown = False
    for wanted, item in zip(site.listener, written.get("listener").items(), strict=True):
        if wanted not in listeners:
            unknown = True
            hint = did_you_mean(wanted, sorted(listeners)) or f"the HTTP listeners are {', '.join(listeners)}"
            expansion.fail(item.path, f"there is no HTTP listener {quote_value(wanted)}", hint)
    own = [each for each in listeners if unknown or each in (site.listener or listeners)]
    secure = [each for each in own if listeners[each]]
    if site.tls is not None and own and not secure:
        expansion.fail(
            written.path,
            f"site {quote_value(name)} uses HTTPS, but none of its listeners has TLS",
            "add a listener with tls = true, or set tls = false on the site",
            at_key=True,
        )
    plain = [each for each in own if not listeners[each]]
    proxied = [each for each in plain if _is_behind_proxy(expansion.tree["listener"][each])]
    if any(each.client_auth == "require" for each in (site, *site.route.values())):
        proxied = []  # Its clients must connect to a TLS listener to present their certificates.
    return PlacedSite(name, site, written, secure, plain, proxied)


def _is_behind_proxy(listener: Table) -> bool:
    return bool(listener.get("trusted_proxies") or listener.get("trusted_proxies_file"))


def enable_http3(expansion: Expansion) -> None:
    """Turn on HTTP/3 for the TLS listeners of the sites that ask for it, and report contradictions."""
    listeners = expansion.tree["listener"]
    for site in expansion.sites:
        for name in site.secure if site.settings.http3 else ():
            path = site.written.get("http3").path
            if "http3" not in listeners[name]:
                listeners[name] = {**listeners[name], "http3": True}
                expansion.origins.add(("listener", name, "http3"), path)
            elif listeners[name]["http3"] in (False, "false"):
                hint = "remove one of them, or leave that listener out of the site's listener key"
                expansion.fail(path, f"http3 has no effect, because listener.{name}.http3 is false", hint)
    for site in expansion.sites:
        opts_out = "http3" in site.settings.model_fields_set and not site.settings.http3
        for name in site.secure if opts_out else ():
            if listeners[name].get("http3") in (True, "true"):
                expansion.fail(
                    site.written.get("http3").path,
                    f"http3 = false has no effect, because listener.{name} serves HTTP/3 for all its sites",
                    "remove it, or give this site a listener of its own",
                )


@dataclass(slots=True)
class _Certificates:
    """
    The certificates that sites give to one listener, without duplicates.

    All ACME names share one entry, as do the self-signed names, because each entry takes time to load.
    """

    default: list[Written] = field(default_factory=list)  # These may be presented for unknown names.
    files: dict[tuple[str, str], Written] = field(default_factory=dict)
    hosts: dict[tuple[str, str], list[str]] = field(default_factory=dict)  # The sites' names, by `files`.
    names: dict[str, dict[str, Path]] = field(default_factory=lambda: {"acme": {}, "self_signed": {}})
    runtime: Path = ()  # The `runtime_hosts` of a site whose names get their own certificates.

    def add(self, site: PlacedSite, *, custom_ca: bool) -> None:
        settings = site.settings
        if settings.tls == []:
            if settings.runtime_hosts is not None:
                self.runtime = site.written.get("runtime_hosts").path
            for name, path in site.written_names():
                if _is_ip_address(name):
                    self.default.append(Written({"self_signed": name}, path))
                else:
                    kind = "self_signed" if needs_self_signed_cert(name, custom_ca=custom_ca) else "acme"
                    self.names[kind].setdefault(name, path)
        elif settings.takes_any_host:
            self.default[:0] = site.written.get("tls").items()
        elif any(map(_is_ip_address, settings.host)):
            self.default += site.written.get("tls").items()
        else:
            self._add_written_entries(site)

    def _add_written_entries(self, site: PlacedSite) -> None:
        for entry, written in zip(site.settings.tls or (), site.written.get("tls").items(), strict=True):
            if not entry.managed_names:
                self.files.setdefault((entry.cert, entry.key), written)
                self.hosts.setdefault((entry.cert, entry.key), []).extend(site.settings.names)
            for kind, names in self.names.items():
                for name, item in zip(getattr(entry, kind), written.get(kind).items(), strict=True):
                    names.setdefault(name, item.path)


def add_certificates(expansion: Expansion) -> None:
    """Add the certificates of all sites to their TLS listeners, after the listeners' own."""
    by_listener: dict[str, _Certificates] = defaultdict(_Certificates)
    custom_ca = _has_custom_ca(expansion.tree)
    for site in expansion.sites:
        for listener in site.secure if site.settings.tls is not None else ():
            by_listener[listener].add(site, custom_ca=custom_ca)
    for listener, certificates in by_listener.items():
        table = expansion.tree["listener"][listener]
        at: Path = ("listener", listener, "tls")
        own = [] if table["tls"] in (True, "true") else Written(table["tls"], at).items()
        entries = [each.value for each in own]
        for entry in _iter_entries(certificates):
            expansion.origins.add((*at, len(entries)), entry.path)
            for kind, names in certificates.names.items():
                for index, path in enumerate(names.values() if entry.value.get(kind) == [*names] else ()):
                    expansion.origins.add((*at, len(entries), kind, index), path)
            entries.append(entry.value)
        expansion.tree["listener"][listener] = {**table, "tls": entries}


def _iter_entries(certificates: _Certificates) -> Iterator[Written]:
    named_only = internal_keys(named_only=True)
    yield from certificates.default
    for files, entry in certificates.files.items():
        hosts = internal_keys(site_hosts=certificates.hosts[files])
        yield Written(entry.value | named_only | hosts, entry.path)
    for kind, names in certificates.names.items():
        if names:
            yield Written({kind: list(names)} | named_only, next(iter(names.values())))
    if certificates.runtime:
        yield Written(internal_keys(runtime=True), certificates.runtime)


def https_redirect(expansion: Expansion, site: PlacedSite, host: str, listeners: Sequence[str]) -> Table:
    """
    Return the plugin entry that redirects requests for `host` on these plain listeners to HTTPS.

    The target is port 443 if the name has an ACME certificate, or if the client used port 80 although
    no listener has it. Both suggest that the standard ports are forwarded to the listeners. A
    certificate does not suggest that if another site has the name on port 443.
    """
    tree, entries = expansion.tree, site.settings.tls
    if entries:
        uses_acme = any(each.acme for each in entries)
    else:
        is_internal = needs_self_signed_cert(host, custom_ca=_has_custom_ca(tree))
        uses_acme = host in site.runtime_patterns or not is_internal
    taken = [listener for listener, owner in expansion.owners.get(host, {}).items() if owner != site.name]
    ports = [] if uses_acme and 443 not in _ports(tree, taken) else _ports(tree, site.secure)
    if not ports or 443 in ports:
        return {"use": "redirect", "https": True}
    if 80 in _ports(tree, [each for each in listeners if each not in site.proxied]):
        return {"use": "redirect", "to": f"https://{{host}}:{ports[0]}{{path}}?{{query}}"}
    return {"use": "redirect", "https": True, "https_port": ports[0]}


def _ports(tree: Table, listeners: Sequence[str]) -> list[int]:
    addresses = (Written(tree["listener"][each].get("address"), ()).items() for each in listeners)
    ports = (split_host_port(str(each.value))[1] for items in addresses for each in items)
    # Validation reports any other port at the listener.
    return [int(each) for each in ports if each.isdecimal() and len(each) <= 5 and 0 < int(each) < 65_536]


def _has_custom_ca(tree: Table) -> bool:
    acme, default = tree.get("acme"), Acme.model_fields["directory"].default
    return isinstance(acme, dict) and acme.get("directory", default) != default


def _is_ip_address(host: str) -> bool:
    """Whether a host is an IP address. Its clients send no SNI, so they get the default certificate."""
    return not host.startswith("*") and not is_host_name(host)
