"""`lb cluster migrate`: migrate the registry to an external store, or back to the embedded log."""

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import send_write_request
from lb.cli.toolkit.options import api_options, note_option
from lb.cli.toolkit.output import print_result
from lb.cli.toolkit.writes import warn_if_unconfirmed
from lb.config.values.secrets import COMMENT_IN_SECRET, has_comment_line, read_secret_file
from lb.errors import UsageError

MIGRATE_TIMEOUT_S = 25.0


@click.command()
@api_options
@click.option(
    "--to",
    metavar="ADDRESS",
    help=(
        "URL of the destination store, such as etcd://10.0.0.9, or 'members' to store the registry on the"
        " members' own disks."
    ),
)
@click.option(
    "--abort",
    is_flag=True,
    help=(
        "Cancel the migration and accept writes again. This is possible only until an instance switches to"
        " the new store."
    ),
)
@click.option(
    "--password-file",
    metavar="FILE",
    help=(
        "File that contains the password of the user in the store URL. With --abort, give the password of the"
        " store that you were migrating to."
    ),
)
@note_option
def migrate(to: str | None, abort: bool, password_file: str | None) -> None:
    """Move the registry to an external store such as etcd, or back to the members' disks.

    The registry holds the backends and other runtime data. After the command has copied the registry,
    update cluster.store in each instance's config file and reload the instance.

    Until the instances are reloaded, Accord refuses changes to the registry. Accord keeps forwarding traffic
    to the current backends.

    \b
    Examples:
      lb cluster migrate --to etcd://10.0.0.9,10.0.0.10,10.0.0.11
      lb cluster migrate --to etcd://accord@10.0.0.9/lb --password-file store.password
      lb cluster migrate --to members
    """
    if (to is None) != abort:
        raise UsageError("give either --to URL or --abort")
    if to == "members" and password_file is not None:
        raise UsageError("--password-file has no effect with --to members", "remove it")
    body: api.MigrateRequest = {"to": to or ""}
    if password_file is not None:
        try:
            body["password"] = read_secret_file(password_file).strip()
        except (OSError, ValueError) as error:
            raise UsageError(f"cannot read {password_file}: {error}") from None
        if has_comment_line(body["password"]):
            raise UsageError(f"{password_file}: {COMMENT_IN_SECRET}", "delete that line")
    # A retry could race with the first attempt's copy, and whichever lost would cancel the migration.
    data = send_write_request(
        api.Migration, "POST", "/v1/store/migrate", body, timeout_s=MIGRATE_TIMEOUT_S, retry=False
    ).data
    message = f'next, on each instance: set store = "{to}" in [cluster] and run `lb reload`'
    if abort:
        message = f"migration cancelled: the registry stays where it is, at revision {data['revision']}"
    elif to == "members":
        message = "next, on each instance: remove store from [cluster], keep members, and run `lb reload`"
    print_result(data, message)
    warn_if_unconfirmed(data)
