"""`lb import nginx`: translate an nginx config."""

from typing import Final

import click

from lb.cli.toolkit.groups import SuggestingCommandGroup
from lb.cli.toolkit.options import output_option
from lb.cli.toolkit.output import echo_text, print_result

ROUTES_CLOSED_STATUS: Final = 4
CLOSED_MESSAGE: Final = "Some requests are refused until you translate the directives listed under CLOSED."


@click.group("import", cls=SuggestingCommandGroup)
def import_config() -> None:
    """Translate another proxy's config.

    \b
    Examples:
      lb import nginx /etc/nginx/nginx.conf > lb.toml
    """


@import_config.command()
@click.argument("file")
@output_option
def nginx(file: str) -> None:
    """Print the Accord config for an nginx config.

    FILE is a whole nginx.conf, a file with server blocks, or the output of `nginx -T`; - is standard input.
    Comments at the top list each directive that is not translated exactly. If such a directive may protect
    something, its requests get 503, and the exit status is 4.

    \b
    Examples:
      lb import nginx /etc/nginx/nginx.conf > lb.toml
      nginx -T | lb import nginx - > lb.toml
    """
    # Imported here, so that help and completion do not load the config schema.
    from lb.nginx_import.importer import import_config as translate  # noqa: PLC0415
    from lb.nginx_import.syntax.parser import load_config  # noqa: PLC0415

    result = translate(load_config(file))
    remarks = [
        {"kind": each.severity.name.lower(), "place": each.directive.place, "reason": each.reason}
        for each in result.remarks
    ]
    print_result(
        {"config": result.text, "remarks": remarks},
        lambda: echo_text(result.text),
        *([CLOSED_MESSAGE] if result.closes_routes else []),
        status=ROUTES_CLOSED_STATUS if result.closes_routes else 0,
    )
