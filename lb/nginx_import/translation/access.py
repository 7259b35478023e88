"""Translates nginx's access phase: rate limits, address rules and logins."""

import os
import re
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Final, NamedTuple

from lb.nginx_import.semantics.locations import split_location
from lb.nginx_import.semantics.processing import Processing, ServerRules
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import Table
from lb.nginx_import.translation.headers import OWN_REQUEST_HEADERS, identity_headers
from lb.nginx_import.translation.pools import translate_pool

EVERYONE: Final = ("0.0.0.0/0", "::/0")
_LISTS_CACHED_MAX: Final = 64
_CLIENT_KEYS: Final = ("$binary_remote_addr", "$remote_addr")
_CHECK_URL: Final = re.compile(r"http://([^/]+)(/.*)?")
# forward_auth sends these itself, with the same meaning.
_CHECK_HEADERS: Final = {
    "x-forwarded-uri": "$request_uri",
    "x-forwarded-method": "$request_method",
    "cookie": "$http_cookie",
    "authorization": "$http_authorization",
}


class AddressRules(NamedTuple):
    """Lists in which the longest match decides. `others` is "allow", "deny" or "" for no decision."""

    allow: tuple[str, ...]
    deny: tuple[str, ...]
    others: str


@lru_cache(maxsize=_LISTS_CACHED_MAX)
def address_rules(block: Directive) -> AddressRules:
    """Return a block's `allow` and `deny`. Without shadowed entries, the first match is the longest one."""
    kept: dict[IPv4Network | IPv6Network, str] = {}
    lengths: set[int] = set()
    others = ""
    for rule in block.find("allow", "deny"):
        if rule.args[0] == "all":
            others = rule.name
            break
        if rule.args[0] == "unix:":
            continue  # Listeners on Unix sockets are not imported.
        try:
            network = ip_network(rule.args[0], strict=False)
        except ValueError:
            raise UntranslatableError(rule, "this is neither an address nor a network") from None
        if not any(
            network.supernet(new_prefix=each) in kept for each in lengths if each <= network.prefixlen
        ):
            kept[network] = rule.name
            lengths.add(network.prefixlen)
    allow, deny = (
        tuple(
            str(each.network_address if each.num_addresses == 1 else each)
            for each in kept
            if kept[each] == name
        )
        for name in ("allow", "deny")
    )
    return AddressRules(allow, deny, others)


def translate_access(rules: ServerRules, state: Processing) -> list[Table] | None:
    """Return the plugins that admit a request, or None if every client is refused."""
    directives = rules.report.take(state.scope, "allow", "deny")
    addresses = AddressRules((), (), "")
    if directives and directives[0].parent:
        addresses = address_rules(directives[0].parent)
    logins = [*_basic_auth(rules, state), *_forward_auth(rules, state)]
    limits = _rate_limits(rules, state)
    if rules.report.setting(state.scope, "satisfy") == "any" and logins:
        if addresses.others == "allow" and not addresses.deny:
            return limits
        if len(logins) > 1 or addresses.deny:
            raise UntranslatableError(
                state.scope.inherited("satisfy")[0], "this combination has no translation"
            )
        return [*limits, {**logins[0], "exempt": list(addresses.allow)}]
    if addresses.others == "deny" and not addresses.allow:
        return None
    if addresses.others != "deny" and not addresses.deny:
        return [*limits, *logins]
    allow = list(addresses.allow)
    if allow and addresses.others != "deny":
        allow += [each for each in EVERYONE if each not in addresses.deny]
    return [*limits, {"use": "ip_filter", "allow": allow, "deny": list(addresses.deny)}, *logins]


def _rate_limits(rules: ServerRules, state: Processing) -> list[Table]:
    plugins: list[Table] = []
    for limit in rules.report.take(state.scope, "limit_req"):
        options = dict(each.partition("=")[::2] for each in limit.args)
        zone = rules.context.rate_zones.get(options.get("zone", ""))
        rate = re.search(r"\brate=([0-9]{1,9})r/([sm])", " ".join(zone.args)) if zone else None
        if rules.report.setting(state.scope, "limit_req_dry_run") == "on":
            continue
        if zone is None or rate is None or zone.args[0] not in _CLIENT_KEYS:
            rules.report.lost(
                limit, "its zone is missing or has another key than the client, so nothing is limited"
            )
            continue
        burst = options.get("burst", "")
        plugins.append(
            {
                "use": "rate_limit",
                "rate": f"{rate[1]}/{rate[2]}",
                "burst": 1 + (int(burst) if re.fullmatch("[0-9]{1,9}", burst) else 0),
            }
        )
        rules.report.changed(limit, "each rate_limit counts separately, delays nothing, and refuses with 429")
    return plugins


def _basic_auth(rules: ServerRules, state: Processing) -> list[Table]:
    realms, files = (rules.report.take(state.scope, each) for each in ("auth_basic", "auth_basic_user_file"))
    if not realms or (realm := state.variables.text(realms[-1], realms[-1].args[0])) == "off":
        return []
    if not files:
        raise UntranslatableError(realms[-1], "auth_basic_user_file is missing")
    file = os.path.join(rules.context.config.directory, state.variables.text(files[-1], files[-1].args[0]))
    is_plain = re.fullmatch(r"[ !#-\[\]-~]+", realm) is not None
    return [{"use": "basic_auth", "file": file, "realm": realm if is_plain else None}]


def _forward_auth(rules: ServerRules, state: Processing) -> list[Table]:
    path = rules.report.setting(state.scope, "auth_request", "off")
    if path == "off":
        return []
    directive = state.scope.inherited("auth_request")[-1]
    block = rules.location_of_subrequest(state, path)
    target = (
        block.first("proxy_pass")
        if block and not block.find("if", "rewrite", "return", "try_files")
        else None
    )
    if block is None or target is None:
        raise UntranslatableError(directive, "its path needs a location with proxy_pass and no rewrite rules")
    rules.context.unknown.check(block, tolerated=("proxy_pass_request_body",))
    variables = state.variables.copy()
    for each in block.find("set"):
        variables.assigned[each.args[0].lstrip("$").lower()] = variables.value(each.args[1])
    url = _CHECK_URL.fullmatch(variables.text(target, target.args[0]))
    if url is None or url[1].startswith("unix:"):
        raise UntranslatableError(target, "only a plain HTTP address is translated for auth_request")
    rules.report.handled.update(block.find("proxy_pass", "proxy_pass_request_body", "set"))
    rules.report.changed(
        directive, "the service gets only the usual headers, and its refusal reaches the client"
    )
    # A URI in proxy_pass replaces the location's prefix or, with a variable, the whole path.
    rest = "" if "$" in target.args[0] else path.removeprefix(split_location(block)[1])
    return [
        {
            "use": "forward_auth",
            "upstream": translate_pool(url[1], rules.context.upstreams.get(url[1].lower()), rules.report),
            "path": url[2] + rest if url[2] else path,
            **_check_headers(rules, block, url[1]),
            "backend_headers": identity_headers(state, rules.report),
        }
    ]


def _check_headers(rules: ServerRules, block: Directive, address: str) -> Table:
    """Return the settings that give the service the headers that its decision may depend on."""
    settings: Table = {"host": address}
    for header in rules.report.take(block, "proxy_set_header"):
        name, value = header.args[0].lower(), header.args[1]
        if name == "host":
            settings["host"] = None if "$" in value else value
        elif re.fullmatch(r"\$scheme://\$(http_)?host\$request_uri", value) and "url_header" not in settings:
            settings["url_header"] = header.args[0]
        elif name not in OWN_REQUEST_HEADERS and _CHECK_HEADERS.get(name) != value:
            raise UntranslatableError(header, "forward_auth cannot send this header, which may decide access")
    return settings
