"""
Checks a rollout or a registry write before it is proposed.

The loader enforces the rules for every rollout. Checking its sections here as well keeps the secrets
of a local section out of the replicated log. Only the admin API knows the caller, so the rules for
callers without a token (`lb.config.validation.privileged_settings`) are enforced here.
"""

from collections.abc import Iterator
from typing import Any

import tomli

from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.auth.access import token_required_error
from lb.config.source.rollout import find_forbidden_sections
from lb.config.validation.privileged_settings import (
    find_settings_requiring_token,
    reason_address_requires_token,
)
from lb.registry.commands import Command, PatchBackend, PatchUpstream, PutBackend, Restore
from lb.registry.deploys import StartDeploy
from lb.registry.state import Registry


def check_rollout(text: str, name: str, *, anonymous: bool) -> None:
    """Raise ApiProblem unless the caller may store `text`, from the file `name`, as a rollout."""
    try:
        tree = tomli.loads(text)
    except (TypeError, ValueError, AttributeError, RecursionError) as error:
        raise ApiProblem("config-invalid", f"{name}: not valid TOML: {error}", "see `lb check`") from None
    for _, message, hint in find_forbidden_sections(tree):
        raise ApiProblem("config-invalid", f"{name}: {message}", hint)
    if anonymous and (setting := next(find_settings_requiring_token(tree), "")):
        raise token_required_error(f"this rollout could disclose the daemon's secrets ({setting})")


def check_anonymous_write(registry: Registry, command: Command) -> None:
    """
    Raise ApiProblem if a command adds a backend address that requires a token.

    A backend that already has such an address can still be drained, changed or removed.
    """
    entry = registry.upstreams.get(command.upstream)
    backends = entry.backends.values() if entry else ()
    for address in _addresses_in(command):
        if (reason := reason_address_requires_token(address)) and all(
            each.address != address for each in backends
        ):
            raise token_required_error(
                f"this backend could expose a service that the caller cannot reach (its address {reason})"
            )


def _addresses_in(command: Command) -> Iterator[str]:
    match command:
        case PutBackend() | PatchBackend():
            yield command.fields.address or command.key
        case PatchUpstream():
            yield from (fields.address or key for key, fields in command.edits if fields is not None)
        case StartDeploy():
            yield from command.settings.addresses
        case Restore():
            # Addresses are also in the last-applied config, and in the data for rolling back.
            yield from (each for each in _strings_in(command.content) if each.startswith("unix:"))
        case _:
            return


def _strings_in(content: Any) -> Iterator[str]:
    pending = [content]
    while pending:
        value = pending.pop()
        if isinstance(value, str):
            yield value
        elif isinstance(value, dict):
            pending += (*value, *value.values())
        elif isinstance(value, list):
            pending += value
