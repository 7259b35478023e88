"""`lb cert`: the certificates that an instance uses."""

from collections.abc import Iterator
from typing import TypedDict

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import AdminClient, resolve_admin_client
from lb.cli.toolkit.groups import SuggestingCommandGroup
from lb.cli.toolkit.options import api_options
from lb.cli.toolkit.output import echo_err, format_utc, print_result, print_table
from lb.cli.traffic.hosts import fetch_hosts
from lb.registry.hosts import INACTIVE, HostState


class CertificateRow(TypedDict):
    """A certificate as `lb cert list` prints it. `cert` is its file, or None for a runtime host name."""

    names: list[str]
    source: str
    state: str
    expires: float | None
    error: str | None
    cert: str | None
    used_by: list[str]


@click.group(cls=SuggestingCommandGroup)
def cert() -> None:
    """List certificates.

    \b
    Examples:
      lb cert list
    """


@cert.command("list")
@api_options
def list_certificates() -> None:
    """List the certificates with their names, source, expiry and last error.

    The list has the certificates and CA bundles of the config, and then those of runtime host names.

    \b
    Examples:
      lb cert list
      lb cert list -o json
    """
    instance = resolve_admin_client()
    rows = [*_config_certificates(instance), *_runtime_host_certificates(instance)]

    def print_rows() -> None:
        if not rows:
            echo_err("this instance has no certificates")
            return
        print_table(("NAMES", "SOURCE", "STATE", "EXPIRES", "LAST ERROR"), [_cells(each) for each in rows])

    print_result({"certificates": rows}, print_rows)


def _config_certificates(instance: AdminClient) -> Iterator[CertificateRow]:
    for each in instance.get(api.Status, "/v1/status")["certificates"]:
        yield {
            "names": each["names"],
            "source": each["source"],
            "state": each["state"],
            "expires": each["expires"],
            "error": each["error"],
            "cert": each["cert"],
            "used_by": each["used_by"],
        }


def _runtime_host_certificates(instance: AdminClient) -> Iterator[CertificateRow]:
    """Yield a row for each name that has or awaits a certificate of its own."""
    for each in fetch_hosts(instance, None):
        is_ready = each["state"] == HostState.READY
        if each["state"] == INACTIVE or (is_ready and each["expires"] is None):
            continue  # It is not served, its site has no TLS, or a certificate from the config covers it.
        yield {
            "names": [each["name"]],
            "source": "acme",
            "state": "valid" if is_ready else each["state"],
            "expires": each["expires"],
            "error": each["reason"],
            "cert": None,
            "used_by": [f"site.{each['site']}"],
        }


def _cells(row: CertificateRow) -> tuple[str, ...]:
    is_own_file = row["source"] in ("file", "ca-bundle")
    return (
        ",".join(row["names"]) or "-",
        f"{row['source']} {row['cert']}" if is_own_file else row["source"],
        row["state"],
        "-" if row["expires"] is None else format_utc(row["expires"]),
        row["error"] or "-",
    )
