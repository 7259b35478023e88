"""`lb cache`: purge cached responses on all instances."""

import re
import string
from urllib.parse import quote, urlsplit

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import send_write_request
from lb.cli.toolkit.completion import route_names
from lb.cli.toolkit.groups import SuggestingCommandGroup
from lb.cli.toolkit.options import query_param_option
from lb.cli.toolkit.writes import is_waiting, print_write_result, write_options
from lb.errors import UsageError


@click.group(cls=SuggestingCommandGroup)
def cache() -> None:
    """Purge cached responses on all instances.

    \b
    Examples:
      lb cache purge --tag product-17
    """


@cache.command()
@write_options
@click.argument("url", required=False)
@query_param_option(
    "--local",
    expose=True,
    is_flag=True,
    default=None,
    help="Purge only this instance's cache. This works without a quorum.",
)
@click.option(
    "--tag",
    multiple=True,
    metavar="TAG",
    help="Cache tag that the backend set on the response. Repeat to match any of several tags.",
)
@click.option("--host", metavar="HOST", help="Host name to purge. Use *.HOST to match its subdomains.")
@click.option("--path", metavar="PATH", help="Path prefix to purge. Use =PATH to match only that exact path.")
@click.option(
    "--route",
    metavar="NAME",
    shell_complete=route_names,
    help="Name of the route whose cached responses are purged.",
)
def purge(
    url: str | None,
    tag: tuple[str, ...],
    host: str | None,
    path: str | None,
    route: str | None,
    local: bool | None,
) -> None:
    """Purge the cached responses that match all of the given filters.

    A URL stands for its host and its exact path, with any query string. End it with /* to purge everything
    below the path.

    The next request for a purged response goes to a backend. Matching responses that are still
    being fetched are invalidated too.

    With --wait, exit status 0 means that every instance has stopped serving the purged
    responses. The exit status is 11 if an instance did not confirm the purge.

    \b
    Examples:
      lb cache purge https://shop.example.com/chairs
      lb cache purge --tag product-17 --wait 30s
      lb cache purge --route shop --path /catalogue/
    """
    if url is not None:
        if host or path:
            raise UsageError("a URL cannot be combined with --host or --path", "give only one of them")
        host, path = parse_purge_url(url)
    given = {"tag": [*tag], "host": host, "path": path, "route": route}
    filters = {name: value for name, value in given.items() if value}
    if not filters:
        raise UsageError(
            "no purge filter was given",
            "give a URL, --tag, --host, --path or --route; to purge everything, use --path /",
        )
    if local and is_waiting():
        raise UsageError(
            "--wait has no effect on a local purge, which does not reach other instances",
            "remove either --local or --wait",
        )
    summary = ", ".join(f"{key} {' or '.join(tag) if key == 'tag' else filters[key]}" for key in filters)
    response = send_write_request(api.WriteResult, "POST", "/v1/cache/purges", filters)
    print_write_result(response, f"purged: {summary}")


def parse_purge_url(url: str) -> tuple[str, str]:
    """Return the `--host` and `--path` that a URL stands for. Raise UsageError if it cannot be purged."""
    hint = "write a URL such as https://example.com/page or https://example.com/blog/*, or use --path"
    try:
        parts = urlsplit(url if re.match(r"\w+://", url) else f"//{url}")
        host = (parts.hostname or "").removesuffix(".").encode("idna").decode()
    except ValueError:
        raise UsageError(f'"{url}" is not a valid URL', hint) from None
    # A single word is more likely a tag or a route than a host, and would silently purge nothing.
    if not host or parts.scheme not in ("", "http", "https") or not re.search(r"[./:]", url):
        raise UsageError(f'"{url}" is not an HTTP URL with a host name', hint)
    path = quote(parts.path or "/", safe=string.punctuation, errors="surrogateescape")
    if path.endswith("*") and not path.endswith("/*"):
        raise UsageError('"*" is a wildcard only after the last "/" of a URL', hint)
    return f"[{host}]" if ":" in host else host, path[:-1] if path.endswith("/*") else f"={path}"
