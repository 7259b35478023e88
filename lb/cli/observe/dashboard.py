"""`lb dashboard`: print a login link for the dashboard."""

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import AdminClient, resolve_admin_client
from lb.cli.toolkit.options import api_options
from lb.cli.toolkit.output import echo, print_result
from lb.errors import UsageError


@click.command()
@api_options
@click.option(
    "--url",
    metavar="URL",
    help="URL at which your browser reaches the dashboard, if a tunnel or a proxy changes it.",
)
def dashboard(url: str | None) -> None:
    """Print a login link for the dashboard.

    The link works once, within 5 minutes. If you use a token, the session has that token's role.

    \b
    Examples:
      lb dashboard
      lb dashboard --url http://127.0.0.1:8000
    """
    if url is not None and (not url.startswith(("http://", "https://")) or "#" in url or "?" in url):
        raise UsageError(f'"{url}" is not a valid value for --url', "for example http://127.0.0.1:8000")
    instance = resolve_admin_client()
    link = instance.request(api.LoginLink, "POST", "/v1/login-links").data
    base = url or _chosen_url(instance) or link["url"]
    if not base:
        raise UsageError(
            "the dashboard has no URL, because admin.address is a Unix socket",
            "pass --url with the address of the tunnel or proxy that leads to the socket",
        )
    code, ttl = link["code"], link["ttl"]
    # The command opens no browser, because other users could read the link from the browser's arguments.
    text = base.rstrip("/") + (f"/#login={code}" if code else "/")
    note = f"this link works once, within {ttl // 60} minutes" if ttl else "no login is needed"
    print_result({"url": text, "ttl": ttl}, lambda: echo(text), note)


def _chosen_url(instance: AdminClient) -> str:
    """Return the URL at which the command has connected, or "" if it is a Unix socket or from a file."""
    if (instance.local and instance.local.config) or instance.address.startswith("unix:"):
        return ""
    return f"{'https' if instance.secure else 'http'}://{instance.address}{instance.base_path}"
