"""`lb run` and `lb demo`: the commands that start instances."""

import fcntl
import json
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from lb import supervisor
from lb.cli.instance.manual_run import find_config_to_run
from lb.cli.toolkit.options import CONFIG_HELP
from lb.config.values.addresses import BadAddressError, parse_backend_address, parse_listen_address
from lb.errors import StartError, UsageError, error_reason

if TYPE_CHECKING:
    from lb.cli.instance.run_tls import TlsSetup

PORT = click.IntRange(1, 65535)
# Importing these names from `lb.balance` would keep that package in the supervisor's memory.
ALGORITHMS = ("auto", "round_robin", "random", "least_requests", "two_choices", "hash", "peak_ewma")


@click.command()
@click.option("-c", "--config", metavar="FILE", help=CONFIG_HELP)
@click.option(
    "--listen", metavar="ADDRESS", multiple=True, help="Address to listen on, such as :8080. Can be repeated."
)
@click.option(
    "--to",
    metavar="ADDRESS",
    multiple=True,
    help="Address of a backend. Can be repeated, or followed by more addresses.",
)
@click.option(
    "--balance",
    type=click.Choice(ALGORITHMS),
    metavar="ALGORITHM",
    help=f"Load balancing algorithm for the backends of --to: {', '.join(ALGORITHMS)}. Defaults to auto.",
)
@click.option(
    "--admin-listen",
    "admin",
    metavar="ADDRESS",
    help="Address for the admin API to listen on, when no config file is used.",
)
@click.option(
    "--files",
    metavar="DIR",
    default="",
    help=(
        "Directory of static files to serve. With --to, requests that match no file are forwarded"
        " to the backends."
    ),
)
@click.option(
    "--tls",
    metavar="DOMAIN",
    multiple=True,
    help=(
        "Domain to serve over HTTPS, on :443 by default. Accord obtains the certificate automatically. A"
        " private name, such as shop.internal, gets a self-signed certificate. Can be repeated."
    ),
)
@click.option(
    "--http-listen",
    "http",
    metavar="ADDRESS",
    help="Address to listen on for HTTP redirects and ACME challenges, instead of :80. Requires --tls.",
)
@click.option(
    "--acme",
    metavar="URL",
    help="Directory URL of an ACME CA to use instead of Let's Encrypt. Requires --tls.",
)
@click.option("--fd", type=int, hidden=True)  # In an upgrade, the channel to the old process.
@click.argument("more", metavar="[ADDRESS]...", nargs=-1)
@click.pass_context
def run(
    ctx: click.Context,
    /,
    config: str | None,
    listen: tuple[str, ...],
    to: tuple[str, ...],
    admin: str | None,
    more: tuple[str, ...],
    **words: Any,
) -> None:
    """Start an instance in the foreground.

    For a simple setup, you can use --listen, --to, --files and --tls instead of a config file. These
    options cannot be combined with -c.

    \b
    Examples:
      lb run -c lb.toml
      lb run --listen :8080 --to 10.0.0.4:80 10.0.0.5:80
      lb run --listen :8080 --to 10.0.0.4:80 10.0.0.5:80 --balance round_robin
      lb run --listen :8080 --files public
      lb run --tls www.example.com --to 10.0.0.4:80
    """
    fd, files, balance = words.pop("fd"), words.pop("files"), words.pop("balance")
    if balance and not to:
        raise UsageError(
            "--balance requires --to", "with a config file, set `balance` in the upstream instead"
        )
    validate_run_options(config, listen, to or ((files,) if files else ()), admin, more, **words)
    if to or files:
        tls = _build_tls_setup(listen, **words) if words["tls"] else None
        ctx.exit(run_without_config_file(listen, (*to, *more), admin, tls, files, balance=balance))
    ctx.exit(supervisor.run(find_config_to_run(config, fd), fd))


@click.command()
@click.option("--port", type=PORT, default=8080, show_default=True, help="Port of the proxy.")
@click.option(
    "--admin-port",
    type=PORT,
    default=9900,
    show_default=True,
    help="Port of the admin API and the dashboard.",
)
@click.option(
    "--backend-port",
    type=PORT,
    default=9001,
    show_default=True,
    help="First port to try for the backends.",
)
@click.option(
    "--cluster",
    "group",
    is_flag=True,
    help=("Run a cluster of three instances, on consecutive ports starting at --port and --admin-port."),
)
@click.pass_context
def demo(ctx: click.Context, port: int, admin_port: int, backend_port: int, group: bool) -> None:
    """Run a local demo with sample backends, traffic and the dashboard.

    Starts the proxy with two sites and three backends, sends it a few requests per second, and suggests
    commands to try. Press Ctrl-C to stop the demo and delete its data.

    \b
    Examples:
      lb demo
      lb demo --cluster
    """
    from lb.cli.demo import demo as lb_demo  # noqa: PLC0415  # keeps it out of an instance's memory

    if port == admin_port:
        raise UsageError("--port and --admin-port must differ")
    ctx.exit(lb_demo.run(port, admin_port, backend_port, cluster=group))


def validate_run_options(
    config: str | None,
    listen: tuple[str, ...],
    to: tuple[str, ...],
    admin: str | None,
    more: tuple[str, ...],
    **options: Any,
) -> None:
    """Raise UsageError, with a hint, for an invalid combination of options."""
    tls = options["tls"]
    if config and (listen or to or admin or tls):
        raise UsageError(
            "-c cannot be combined with --listen, --to, --files, --tls or --admin-listen",
            "use either a config file or these options",
        )
    if more and not to:
        raise UsageError(
            f'unexpected argument "{more[0]}"',
            f"use -c {more[0]} for a config file, or --listen :8080 --to {more[0]} for a backend",
        )
    if listen and not to:
        raise UsageError("--listen needs a backend", "add --to HOST:PORT, or --files DIR")
    if tls and not to:
        raise UsageError("--tls needs a backend", "add --to HOST:PORT, or --files DIR")
    if not tls and (options["http"] or options["acme"]):
        raise UsageError("--http-listen and --acme require --tls", "add --tls DOMAIN")
    if to and not listen and not tls:
        raise UsageError(
            "--to and --files need an address to listen on", "add --listen :8080, or --tls DOMAIN"
        )
    if admin and not to:
        raise UsageError(
            "--admin-listen requires --to or --files", "with a config file, set admin.address instead"
        )


def _build_tls_setup(listen: tuple[str, ...], **options: Any) -> TlsSetup:
    from lb.cli.instance.run_tls import build_tls_setup  # noqa: PLC0415  # only needed with --tls

    return build_tls_setup(options["tls"], listen, options["http"], options["acme"], os.environ)


def run_without_config_file(
    listen: tuple[str, ...],
    to: tuple[str, ...],
    admin: str | None,
    tls: TlsSetup | None = None,
    files: str = "",
    *,
    balance: str | None = None,
) -> int:
    """Run an instance with a generated config and a temporary data directory."""
    text = render_config(listen, to, admin, tls, files, balance=balance)
    try:
        with _temp_directory() as directory:
            path = _write_config(text, directory)
            if tls:
                tls.prepare(Path(directory, "state"))
            return supervisor.run(str(path), stay_alive=True)
    except KeyboardInterrupt:
        return 0  # Ctrl-C arrived before the supervisor handled signals.


@contextmanager
def _temp_directory() -> Iterator[str]:
    """Provide a temporary directory and delete it afterwards. Raise StartError on failure."""
    try:
        directory = tempfile.mkdtemp(prefix="lb-run-")
    except OSError as error:
        raise _temp_dir_error(error) from None
    lock = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_SH)  # Stops systemd-tmpfiles from cleaning it up.
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)
        os.close(lock)


def _write_config(text: str, directory: str) -> Path:
    path = Path(directory, "lb.toml")
    try:
        path.write_text(text.replace("{directory}", directory), encoding="utf-8")
    except OSError as error:
        raise _temp_dir_error(error) from None
    return path


def _temp_dir_error(error: OSError) -> StartError:
    return StartError(
        f"cannot create a temporary data directory: {error_reason(error)}",
        "set $TMPDIR to a writable directory",
    )


def render_config(
    listen: tuple[str, ...],
    to: tuple[str, ...],
    admin: str | None,
    tls: TlsSetup | None = None,
    files: str = "",
    *,
    balance: str | None = None,
) -> str:
    """Return the config text for these options. The caller must substitute `{directory}`."""
    try:
        addresses = [str(parse_listen_address(text)) for text in (tls.listen if tls else listen)]
        backends = [str(parse_backend_address(text)) for text in dict.fromkeys(to)]
    except BadAddressError as error:
        raise UsageError(str(error), error.hint) from None
    lines = ["[instance]", 'data_dir = "{directory}/state"', ""]
    if admin:
        from lb.cli.toolkit.admin_client import normalize_admin_address  # noqa: PLC0415  # also imports the HTTP client

        lines += ["[admin]", f"address = {json.dumps(normalize_admin_address(admin))}", ""]
    lines += tls.render_acme_and_redirect_toml() if tls else []
    lines += ["[listener.main]", f"address = {json.dumps(addresses)}"]
    lines += [tls.render_tls_setting(), ""] if tls else [""]
    if files:
        if not os.path.isdir(files):
            raise UsageError(f"{files} is not a directory", "pass an existing directory to --files")
        lines += ["[route.files]", f"files = {json.dumps(os.path.abspath(files))}"]
        lines += ['upstream = "main"', ""] if to else [""]
    if to:
        lines += ["[upstream.main]", f"backends = {json.dumps(backends)}"]
        lines += [f"balance = {json.dumps(balance)}", ""] if balance else [""]
    return "\n".join(lines)
