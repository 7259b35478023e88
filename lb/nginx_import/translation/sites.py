"""Translates servers into sites: one for each set of host names and listeners that behave alike."""

import os
import re
from collections.abc import Collection
from copy import copy

from lb.nginx_import.semantics.clients import ClientSource
from lb.nginx_import.semantics.processing import ConfigContext, ServerRules
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.semantics.requests import Origin
from lb.nginx_import.syntax.tree import Directive, NginxConfig
from lb.nginx_import.translation.client_limits import report_default_timeouts
from lb.nginx_import.translation.drafts import (
    ConfigDraft,
    Handling,
    ListenerDraft,
    RouteDraft,
    SiteDraft,
    Table,
    closed_handling,
)
from lb.nginx_import.translation.hosts import PortNames, VirtualHost, without_covered_names
from lb.nginx_import.translation.listeners import find_ports, translate_listener, translate_stream
from lb.nginx_import.translation.routes import translate_routes


def translate_config(config: NginxConfig, without_prefixes: Collection[Directive] = ()) -> ConfigDraft:
    """Return the listeners and sites for an nginx config."""
    context = ConfigContext(config, without_prefixes)
    translator = _ServerTranslator(context)
    ports = [(each, PortNames(each, context.report)) for each in find_ports(config.http, context.report)]
    all_names = dict.fromkeys(name for _, names in ports for name in names.own)
    listeners: list[ListenerDraft] = []
    hosts: list[VirtualHost] = []
    for port, names in ports:
        listener, clients = translate_listener(port, context.report)
        listeners.append(listener)
        if names.pattern and not names.own:  # A listener needs a site, and a config needs a listener.
            closed = RouteDraft("/", closed_handling(names.pattern), port.default)
            hosts.append(VirtualHost("*", listener, port.default, [closed]))
        for host in names.own | all_names:
            if server := names.server_for(host):
                origin = Origin(host, "https" if listener.has_tls else "http", port.listen.port, clients)
                hosts.append(VirtualHost(host, listener, server, translator.routes(server, origin)))
    report_default_timeouts(config.http, context.report)
    for stream in config.root.find("stream"):
        listeners += translate_stream(stream, context.report)
    return ConfigDraft(listeners, _group(without_covered_names(hosts), context), context.report)


class _ServerTranslator:
    """Translates a server again only for a host, scheme or port that its rules tell apart."""

    def __init__(self, context: ConfigContext) -> None:
        self._context = context
        self._done: dict[tuple[Directive, ClientSource], list[tuple[Origin, list[RouteDraft]]]] = {}

    def routes(self, server: Directive, origin: Origin) -> list[RouteDraft]:
        done = self._done.setdefault((server, origin.clients), [])
        for other, routes in done:
            if all(getattr(origin, each) == getattr(other, each) for each in other.asked):
                return routes
        try:
            if (
                origin.scheme == "https"
                and self._context.report.setting(server, "ssl_reject_handshake") == "on"
            ):
                return [RouteDraft("/", Handling({"respond": {"status": 444}}), server)]
            routes = translate_routes(ServerRules(self._context, server), origin)
        except UntranslatableError as error:
            routes = [RouteDraft("/", closed_handling(error), server)]
        if server.inherited("ssl_reject_handshake"):
            origin.read("scheme")
        done.append((origin, routes))
        return routes


def _group(hosts: list[VirtualHost], context: ConfigContext) -> list[SiteDraft]:
    """Merge the listeners of each name, then its redirect to HTTPS, and then the names of each server."""
    by_host: dict[str, list[SiteDraft]] = {}
    for each in hosts:
        sites = by_host.setdefault(each.host, [])
        same = next((x for x in sites if (x.source, x.routes) == (each.server, each.routes)), None)
        if same is None:
            sites.append(SiteDraft([each.host], [each.listener], each.routes, each.server))
        else:
            same.listeners.append(each.listener)
    by_server: dict[Directive, list[SiteDraft]] = {}
    for site in (each for sites in by_host.values() for each in _with_https_redirect(sites, context)):
        sites = by_server.setdefault(site.source, [])
        same = next((each for each in sites if _can_share(each, site)), None)
        if same is None:
            site.routes = [copy(each) for each in site.routes]
            site.certificates = _certificates(site, context)
            sites.append(site)
        else:
            same.hosts += site.hosts
    return [site for server in context.config.http.find("server") for site in by_server.get(server, ())]


def _can_share(one: SiteDraft, other: SiteDraft) -> bool:
    is_alike = (one.listeners, one.https_redirect, one.routes) == (
        other.listeners,
        other.https_redirect,
        other.routes,
    )
    return is_alike and "*" not in (one.hosts[0], other.hosts[0])


def _with_https_redirect(sites: list[SiteDraft], context: ConfigContext) -> list[SiteDraft]:
    """Merge a plain site that only redirects to HTTPS into the site on port 443 with the same name."""
    secure = next(
        (x for x in sites if any(y.has_tls and y.settings["address"].endswith(":443") for y in x.listeners)),
        None,
    )
    if secure is None or not all(each.has_tls for each in secure.listeners):
        return sites
    targets = [f"https://{host}{{path}}?{{query}}" for host in ("{host}", "{host}:{port}", secure.hosts[0])]
    for site in sites:
        redirects = site.routes[0].handling.redirects
        is_plain = not any(each.has_tls or "trusted_proxies" in each.settings for each in site.listeners)
        takes_all = len(site.routes) == len(redirects) == 1 and "match" not in redirects[0]
        if (
            is_plain
            and takes_all
            and not site.routes[0].handling.filters
            and redirects[0].get("to") in targets
        ):
            if "*" in redirects[0]["to"]:
                context.report.changed(site.source, "it redirects to the requested name, not to its wildcard")
            secure.listeners[:0] = site.listeners
            secure.https_redirect = redirects[0]["status"]
            return [each for each in sites if each is not site]
    return sites


def _certificates(site: SiteDraft, context: ConfigContext) -> list[Table]:
    report, directory = context.report, context.config.directory
    pairs = zip(
        *(report.take(site.source, each) for each in ("ssl_certificate", "ssl_certificate_key")), strict=False
    )
    certificates: list[Table] = []
    for certificate, key in pairs:
        if re.search(r"\$|^(data|engine|store):", certificate.args[0] + key.args[0]) or ":" in key.args[0]:
            report.changed(certificate, "it names no fixed files, so Accord obtains a certificate itself")
        else:
            files = (os.path.join(directory, each.args[0]) for each in (certificate, key))
            certificates.append(dict(zip(("cert", "key"), files, strict=True)))
    return certificates or ([{"self_signed": "localhost"}] if site.hosts == ["*"] else [])
