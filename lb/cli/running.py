"""`lb run` and `lb demo`: the commands that become an instance."""

from __future__ import annotations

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
from lb.config.addresses import BadAddressError, backend_address, listen_address
from lb.config.find import find_config
from lb.errors import StartError, UsageError, reason_of

if TYPE_CHECKING:
    from lb.cli.running_tls import Secured

PORT = click.IntRange(1, 65535)


@click.command()
@click.option("-c", "--config", metavar="FILE", help="The config file.")
@click.option("--listen", metavar="ADDRESS", multiple=True, help="No file: accept here.")
@click.option("--to", metavar="ADDRESS", multiple=True, help="No file: a backend; may be repeated.")
@click.option("--admin", metavar="ADDRESS", help="No file: where the admin API is.")
@click.option(
    "--files",
    metavar="DIR",
    default="",
    help="No file: serve this folder; what is not in it is for --to, if there is one.",
)
@click.option(
    "--tls",
    metavar="DOMAIN",
    multiple=True,
    help="No file: serve it by https, at :443, with a certificate that is ordered.",
)
@click.option("--http", metavar="ADDRESS", help="With --tls: what stands for :80.")
@click.option("--acme", metavar="URL", help="With --tls: the authority, if not Let's Encrypt.")
@click.option("--fd", type=int, hidden=True)  # An upgrade's: the way to who started us.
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
    """Start this instance, in the foreground.

    \b
    lb run -c lb.toml
    lb run --listen :8080 --to 10.0.0.4:80 10.0.0.5:80
    lb run --listen :8080 --files public
    lb run --tls www.example.com --to 10.0.0.4:80
    """
    fd, files = words.pop("fd"), words.pop("files")
    refuse_mixtures(config, listen, to or ((files,) if files else ()), admin, more, **words)
    if to or files:
        tls = _secured(listen, **words) if words["tls"] else None
        ctx.exit(run_without_file(listen, (*to, *more), admin, tls, files))
    ctx.exit(supervisor.run(find_config(config, os.environ), fd))


@click.command()
@click.option("--port", type=PORT, default=8080, show_default=True, help="The proxy's port.")
@click.option("--admin-port", type=PORT, default=9900, show_default=True, help="The admin's port.")
@click.option(
    "--backend-port",
    type=PORT,
    default=9001,
    show_default=True,
    help="Where to look for three free ports for the backends.",
)
@click.option(
    "--cluster", "group", is_flag=True, help="Three instances that agree, on three ports each."
)
@click.pass_context
def demo(ctx: click.Context, port: int, admin_port: int, backend_port: int, group: bool) -> None:
    """Three toy backends, the proxy, the dashboard and a trickle of load, to try things out.

    \b
    lb demo
    lb demo --cluster
    """
    from lb.cli import demo as lb_demo  # noqa: PLC0415 - an instance would carry it all its life

    if port == admin_port:
        raise UsageError("--port and --admin-port must differ")
    ctx.exit(lb_demo.run(port, admin_port, backend_port, group=group))


def refuse_mixtures(
    config: str | None,
    listen: tuple[str, ...],
    to: tuple[str, ...],
    admin: str | None,
    more: tuple[str, ...],
    **words: Any,
) -> None:
    """Refuse words that make no sense together, each with what would."""
    tls = words["tls"]
    if config and (listen or to or admin or tls):
        raise UsageError(
            "-c names a file, --listen, --to, --files and --tls do without one",
            "use one or the other",
        )
    if more and not to:
        raise UsageError(
            f'"{more[0]}" is not expected here',
            f"write -c {more[0]} to run that file, or --listen :8080 --to {more[0]}",
        )
    if listen and not to:
        raise UsageError("--listen needs a backend", "add --to HOST:PORT, or --files DIR")
    if tls and not to:
        raise UsageError("--tls needs a backend", "add --to HOST:PORT, or --files DIR")
    if not tls and (words["http"] or words["acme"]):
        raise UsageError("--http and --acme go with --tls", "add --tls DOMAIN")
    if to and not listen and not tls:
        raise UsageError(
            "--to needs an address to accept on, and so does --files",
            "add --listen :8080, or --tls DOMAIN",
        )
    if admin and not to:
        raise UsageError("--admin goes with --listen and --to", "in a file it is admin.address")


def _secured(listen: tuple[str, ...], **words: Any) -> Secured:
    from lb.cli.running_tls import secured  # noqa: PLC0415 - most instances do without

    return secured(words["tls"], listen, words["http"], words["acme"], os.environ)


def run_without_file(
    listen: tuple[str, ...],
    to: tuple[str, ...],
    admin: str | None,
    tls: Secured | None = None,
    files: str = "",
) -> int:
    """Run from a config and a data_dir that last as long as the instance."""
    text = config_text(listen, to, admin, tls, files)
    try:
        with _own_folder() as folder:
            path = _written(text, folder)
            if tls:
                tls.prepare(Path(folder, "state"))
            return supervisor.run(str(path), stays=True)
    except KeyboardInterrupt:
        return 0  # Before the supervisor had taken over.


@contextmanager
def _own_folder() -> Iterator[str]:
    """Have a folder for as long as we run. StartError where there is no place for one."""
    try:
        folder = tempfile.mkdtemp(prefix="lb-run-")
    except OSError as error:
        raise _no_place(error) from None
    lock = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_SH)  # Or systemd-tmpfiles would empty it after some days.
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)
        os.close(lock)


def _written(text: str, folder: str) -> Path:
    path = Path(folder, "lb.toml")
    try:
        path.write_text(text.replace("{folder}", folder), encoding="utf-8")
    except OSError as error:
        raise _no_place(error) from None
    return path


def _no_place(error: OSError) -> StartError:
    return StartError(
        f"there is no place for what is kept while it runs: {reason_of(error)}",
        "let $TMPDIR name a folder that it can write to",
    )


def config_text(
    listen: tuple[str, ...],
    to: tuple[str, ...],
    admin: str | None,
    tls: Secured | None = None,
    files: str = "",
) -> str:
    """Return the file that these words stand for; `{folder}` is still to be filled in."""
    try:
        accept = [str(listen_address(text)) for text in (tls.listen if tls else listen)]
        backends = [str(backend_address(text)) for text in dict.fromkeys(to)]
    except BadAddressError as error:
        raise UsageError(str(error), error.hint) from None
    lines = ["[node]", 'data_dir = "{folder}/state"', ""]
    if admin:
        from lb.cli.client import admin_address  # noqa: PLC0415 - and an HTTP client with it

        lines += ["[admin]", f"address = {json.dumps(admin_address(admin))}", ""]
    lines += tls.sections() if tls else []
    lines += ["[listener.main]", f"address = {json.dumps(accept)}"]
    lines += [tls.certificates(), ""] if tls else [""]
    if files:
        if not os.path.isdir(files):
            raise UsageError(f"{files} is no folder", "name one that is there")
        lines += ["[route.files]", f"files = {json.dumps(os.path.abspath(files))}"]
        lines += ['upstream = "main"', ""] if to else [""]
    if to:
        lines += ["[upstream.main]", f"backends = {json.dumps(backends)}", ""]
    return "\n".join(lines)
