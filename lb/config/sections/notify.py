"""Schema of `[notify]`: the webhook that receives a message when an alarm starts or ends."""

from typing import Annotated

from pydantic import model_validator

from lb.config.values.addresses import is_http_url
from lb.config.values.secrets import UnhashedSecret, reveal
from lb.config.values.section import File, OneOrMany, Section, setting
from lb.config.values.value_errors import value_error
from lb.config.values.value_types import Choice
from lb.telemetry.alarm_kinds import ALARMS


class WebhookUrl(UnhashedSecret):
    """The URL of a webhook. It is a secret, because whoever knows it can post messages."""

    description = "secret URL"

    def parse(self, value: object) -> str:
        """Parse the URL. An empty string means that none is set. The error does not quote it."""
        text = self.parse_single_secret(value)
        if text and not is_http_url(reveal(text)):
            raise value_error(
                "the webhook is not an http:// or https:// URL",
                "copy the whole URL from the receiver's settings, and write any space as %20",
            )
        return text


class AlarmName(Choice):
    """The name of an alarm. There are too many to list in the reference of each key."""

    def describe(self) -> str:
        return "alarm name"


class Notify(Section):
    """Notifications about alarms, deploys that were rolled back, and voters that were replaced."""

    noun = "[notify]"

    url: Annotated[str, WebhookUrl()] = setting(
        "",
        "URL of the webhook, to which Accord posts each message as JSON.",
        "https://chat.example.com/hooks/KEY",
    )
    url_file: File | None = setting(
        None, "File that contains the URL, as an alternative to `url`.", "webhook.url"
    )
    include: OneOrMany[Annotated[str, AlarmName(tuple(ALARMS))]] = setting(
        [], "Alarms to send in addition to the default ones.", ["overloaded"]
    )
    exclude: OneOrMany[Annotated[str, AlarmName(tuple(ALARMS))]] = setting(
        [], "Alarms not to send. They are still shown, logged and exported.", ["backend-slow"]
    )

    @model_validator(mode="after")
    def _check_keys(self) -> Notify:
        if not self.url and not self.url_file:
            raise value_error("[notify] has no URL, so no message would be sent", "set url or url_file")
        if both := sorted({*self.include} & {*self.exclude}):
            raise value_error(
                f"{both[0]} is both included and excluded", "remove it from one list", at=("exclude",)
            )
        return self

    def alarm_names(self) -> set[str]:
        """Return the names of the alarms to send."""
        defaults = {name for name, kind in ALARMS.items() if kind.notifies}
        return defaults.union(self.include).difference(self.exclude)
