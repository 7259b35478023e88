"""`lb notify`: check the webhook that receives notifications."""

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import resolve_admin_client
from lb.cli.toolkit.groups import SuggestingCommandGroup
from lb.cli.toolkit.options import api_options
from lb.cli.toolkit.output import echo, print_result

TIMEOUT_S = 30.0  # Longer than the instance waits for the receiver.


@click.group(cls=SuggestingCommandGroup)
def notify() -> None:
    """Check the webhook that receives notifications.

    \b
    Examples:
      lb notify test
    """


@notify.command("test")
@api_options
def send_test() -> None:
    """Send a test message to the webhook, and report the result.

    The instance sends the message itself, to the notify.url of its running config. The exit status is 1 if
    the receiver does not accept it. In a cluster, run this on each member, because any of them may send.

    \b
    Examples:
      lb notify test
    """
    data = (
        resolve_admin_client().request(api.NotifyResult, "POST", "/v1/notify/test", timeout_s=TIMEOUT_S).data
    )
    text = f"{data['instance']} sent a test message, and the receiver accepted it"
    if not data["delivered"]:
        text = f"{data['instance']} cannot send messages: {data['error']}; check notify.url and the receiver"
    print_result(data, lambda: echo(text), status=int(not data["delivered"]))
