"""Lists the checks of a config, by the stage at which they run. Warnings are shown in this order."""

from collections.abc import Mapping
from typing import Any, Final

from lb.config.checks.client_routes import find_false_allow_lists
from lb.config.checks.cross_checks import (
    check_accel_redirects,
    check_acme_cluster_secret,
    check_acme_wildcards,
    check_admin_address_security,
    check_cluster,
    check_divided_upstreams,
    check_duplicate_addresses,
    check_exposed_internal_directories,
    check_listener_upstreams,
    check_not_empty,
    check_route_conflicts,
    check_route_listeners,
    check_tokens_that_get_credentials,
    find_undefined_names,
)
from lb.config.checks.exposed_targets import check_exposed_targets
from lb.config.checks.failover_checks import find_failover_errors
from lb.config.checks.fastcgi_checks import fastcgi_warnings, find_fastcgi_errors
from lb.config.checks.incomplete_protection import find_incomplete_protection
from lb.config.checks.ineffective import find_ineffective_settings, unused_section_warnings
from lb.config.checks.lint_auth_bypass import (
    find_auth_bypasses,
    find_literal_patterns,
    find_method_overrides,
    find_spoofable_header_matches,
)
from lb.config.checks.lint_shadowed_routes import find_shadowed_routes
from lb.config.checks.lint_unprotected_routes import find_missing_priorities, find_unprotected_routes
from lb.config.checks.lost_destinations import find_lost_destinations, lost_destination_warnings
from lb.config.checks.lost_logins import find_lost_logins
from lb.config.checks.lost_refusals import find_lost_refusals
from lb.config.checks.open_relays import find_open_relay_errors, open_relay_warnings
from lb.config.checks.registry_limits import find_exceeded_limits
from lb.config.checks.required_choices import find_missing_choices
from lb.config.checks.route_nesting import RouteNesting
from lb.config.checks.second_php_sites import find_unrestricted_php_sites
from lb.config.checks.section_warnings import (
    acme_challenge_warnings,
    cluster_warnings,
    dns_command_warnings,
    inactive_health_warnings,
    kubernetes_warnings,
    listener_warnings,
    moving_session_warnings,
    primary_token_warnings,
    trusted_proxy_warnings,
    undefined_token_scope_warnings,
    unused_internal_route_warnings,
    unused_upstream_warnings,
)
from lb.config.checks.tcp_checks import find_tcp_errors, tcp_warnings
from lb.config.checks.virtual_addresses import virtual_address_warnings
from lb.config.checks.zone_checks import find_zone_errors, zone_warnings
from lb.config.files.certificates import check_certificates
from lb.config.files.list_files import check_list_files
from lb.config.files.log_files import log_file_warnings
from lb.config.files.page_siblings import page_sibling_warnings
from lb.config.files.static_files import (
    cache_directory_warnings,
    hidden_file_warnings,
    php_source_warnings,
    script_directory_warnings,
    unreadable_file_warnings,
)
from lb.config.plugins.builtin_checks import of_plugins
from lb.config.plugins.login_tokens import check_login_tokens
from lb.config.plugins.plugin_order import find_plugin_order_errors
from lb.config.sections.plugin_sections import PluginEntry
from lb.config.sections.schema import Config, Route
from lb.config.sites.ownership import find_routes_that_bypass_sites
from lb.config.source.toml_positions import Path
from lb.config.validation.check_runner import CheckTable, Stage, Subject, check, first_that_fails, shortened
from lb.config.validation.rollout_policy import find_protected_files_of_rollout, find_served_variables
from lb.model import DENIED


def _config(subject: Subject) -> tuple[Config]:
    return (subject.config,)


def _config_and_tree(subject: Subject) -> tuple[Config, Mapping[str, Any]]:
    return subject.config, subject.files.tree


def _config_and_invalid_tree(subject: Subject) -> tuple[Config, Mapping[str, Any]]:
    return subject.config, subject.files.tree if subject.has_errors else {}


def _config_and_entries(subject: Subject) -> tuple[Config, Mapping[Path, PluginEntry]]:
    return subject.config, subject.entries


def _nesting(subject: Subject) -> tuple[RouteNesting]:
    return (subject.nesting,)


def _config_and_routes(subject: Subject) -> tuple[Config, Mapping[str, Route]]:
    return subject.config, subject.nesting.routes


def _routes_without_deny(subject: Subject) -> tuple[Mapping[str, Route]]:
    return ({name: each for name, each in subject.nesting.routes.items() if each.refusal != DENIED},)


def _config_and_routes_without_deny(subject: Subject) -> tuple[Config, Mapping[str, Route]]:
    return subject.config, *_routes_without_deny(subject)


CHECKS: Final[CheckTable] = {
    Stage.AS_WRITTEN: [[check(find_undefined_names, lambda subject: (subject.files.tree,))]],
    Stage.VALID_TABLES: [
        # Such a route usually also conflicts with a generated one, which would be a confusing error.
        [check(find_routes_that_bypass_sites, lambda subject: (subject.config, subject.expansion))],
        [
            check(check_duplicate_addresses, _config),
            check(check_admin_address_security, _config_and_tree),
            check(check_cluster, _config_and_tree),
            check(check_acme_cluster_secret, _config),
            check(check_route_conflicts, _config_and_invalid_tree),
        ],
    ],
    Stage.CROSS_CHECKED: [
        [
            check(check_listener_upstreams, _config),
            check(check_not_empty, _config),
            check(check_acme_wildcards, _config),
            check(check_divided_upstreams, _config),
            first_that_fails(
                [check(find_failover_errors, _config)],
                [check(find_fastcgi_errors, _config), of_plugins(lambda checks: checks.fastcgi)],
                [check(find_tcp_errors, _config)],
                [check(find_ineffective_settings, _config), of_plugins(lambda checks: checks.effect)],
            ),
            check(find_zone_errors, _config),
            check(check_route_listeners, _config),
            check(find_lost_logins, _nesting),
            check(find_missing_priorities, _config_and_routes),
            check(check_accel_redirects, _config),
            check(check_exposed_internal_directories, _config),
            check(check_tokens_that_get_credentials, _config),
        ],
        [  # These refuse a config because it would leak, lose data or give a wrong result.
            check(find_missing_choices, _config),
            of_plugins(lambda checks: checks.safety),
            check(find_open_relay_errors, _config),
            check(find_false_allow_lists, _nesting),
            check(find_incomplete_protection, _nesting),
            check(find_lost_refusals, _nesting),
            check(find_lost_destinations, _nesting),
            check(find_unrestricted_php_sites, _nesting),
        ],
    ],
    Stage.VALID: [
        [check(find_exceeded_limits, _config)],
        [
            check(listener_warnings, _config),
            check(acme_challenge_warnings, _config),
            check(unused_upstream_warnings, lambda subject: (subject.config, ())),
            check(unused_internal_route_warnings, _config),
            shortened(check(find_shadowed_routes, _routes_without_deny)),
            shortened(check(lost_destination_warnings, _nesting)),
            shortened(check(find_unprotected_routes, _config_and_routes_without_deny)),
            shortened(check(find_auth_bypasses, _config)),
            shortened(check(find_literal_patterns, _config)),
            shortened(check(find_method_overrides, _config)),
            shortened(check(find_spoofable_header_matches, _config)),
            check(moving_session_warnings, _config),
            check(inactive_health_warnings, _config),
            shortened(check(tcp_warnings, _config)),
            shortened(check(open_relay_warnings, _config)),
            shortened(check(fastcgi_warnings, _config)),
            check(undefined_token_scope_warnings, _config),
            shortened(check(primary_token_warnings, _config)),
            check(cluster_warnings, _config),
            check(virtual_address_warnings, _config),
            check(zone_warnings, _config),
            check(kubernetes_warnings, _config),
            shortened(check(unused_section_warnings, _config)),
            shortened(check(trusted_proxy_warnings, _config)),
        ],
    ],
    Stage.ROLLOUT: [
        [
            check(find_protected_files_of_rollout, _config),
            check(find_served_variables, lambda subject: (subject.files,)),
        ],
    ],
    Stage.PLUGINS_VALIDATED: [
        [
            check(find_plugin_order_errors, lambda subject: (subject.config, subject.logins)),
            of_plugins(lambda checks: checks.service),
            check(check_login_tokens, _config_and_entries),
        ],
        [of_plugins(lambda checks: checks.routing)],
        [of_plugins(lambda checks: checks.leaks)],
    ],
    Stage.FILES_READ: [
        [
            check(
                check_certificates,
                lambda subject: (
                    *_config_and_tree(subject),
                    subject.retry_s,
                    subject.checked_pairs,
                    subject.at_start,
                ),
            ),
            check(check_list_files, lambda subject: (subject.config, subject.at_start)),
        ],
    ],
    Stage.COMPLETE: [[check(check_exposed_targets, _config)], [check(page_sibling_warnings, _config)]],
    Stage.ACCEPTED: [
        [
            check(unreadable_file_warnings, _config),
            check(cache_directory_warnings, _config),
            check(hidden_file_warnings, _config),
            check(php_source_warnings, _config),
            check(script_directory_warnings, _config),
            check(dns_command_warnings, _config),
            check(log_file_warnings, lambda subject: (subject.config, subject.at_start)),
        ],
    ],
}
