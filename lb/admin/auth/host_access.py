"""
The rules for runtime host names that depend on the caller and on this instance's config.

They apply both to names that are added directly and to names in the label of a backend. The registry
checks who owns a name.
"""

from collections.abc import Sequence
from dataclasses import replace

from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.auth.register_token import insufficient_role_error
from lb.admin.auth.tokens import Caller
from lb.admin.controller_api import ControllerApi
from lb.admin.framework.operation_decorator import Permission, role_allows
from lb.admin.stats.host_status import UNCOVERED
from lb.config.sections.acme import Acme, needs_self_signed_cert
from lb.registry.commands import BackendCommand
from lb.registry.host_backends import requested_hosts
from lb.registry.host_commands import check_site_and_names
from lb.support.error_text import did_you_mean, truncate_for_error


def may_see_all_hosts(caller: Caller) -> bool:
    """Whether the caller may see every site and name, rather than only its own."""
    return role_allows(caller.role, Permission.READ)


def may_use_site(caller: Caller, site: str) -> bool:
    """Whether this site is within the scope of the caller's token."""
    return may_see_all_hosts(caller) or site in caller.sites


def check_site_scope(caller: Caller, site: str) -> None:
    """Raise ApiProblem unless `may_use_site`."""
    if not may_use_site(caller, site):
        raise insufficient_role_error(
            f'the token "{caller.token}" is not allowed to use the site "{truncate_for_error(site)}"',
            f"allowed sites: {', '.join(caller.sites) or 'none'}",
        )


def check_site_accepts(instance: ControllerApi, site: str, names: Sequence[str]) -> None:
    """Raise ApiProblem unless the config lets `site` serve each of these valid names."""
    rules = instance.snapshot.host_rules
    if site not in rules.sites:
        hint = f'add runtime_hosts.allow = "*" to [site.{site}], and run `lb reload`'
        raise ApiProblem(
            "not-found",
            f"the config has no site {site} with runtime_hosts",
            did_you_mean(site, list(rules.sites)) or hint,
        )
    custom_ca = instance.config.acme.directory != Acme.model_fields["directory"].default
    for name in names:
        problem = rules.exclusion(name, site)
        if not problem and rules.sites[site].tls == "listed" and not rules.has_file_certificate(name, site):
            problem = UNCOVERED
        if rules.needs_certificate(name, site) and needs_self_signed_cert(name, custom_ca=custom_ca):
            problem = "it is not a public name, so the CA would not issue a certificate for it"
        if problem:
            raise ApiProblem("host-refused", f"{name} cannot be added to site {site}: {problem}")


def authorize_host_labels[CommandT: BackendCommand](
    instance: ControllerApi, caller: Caller, command: CommandT
) -> CommandT:
    """Check the names that a write to backends requests, and return it with its site and its limits."""
    site = instance.snapshot.host_rules.divided.get(command.upstream, "")
    names = list(dict.fromkeys(name for _, name in requested_hosts(command) if name)) if site else []
    if names:
        check_site_scope(caller, site)
        check_site_and_names(site, names)
        check_site_accepts(instance, site, names)
    return replace(
        command, site=site, own_only=caller.role == "register", hosts_max=caller.hosts_max if site else 0
    )
