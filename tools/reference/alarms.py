"""Generate docs/reference/alarms.md: `PYTHONPATH=tools python -m reference.alarms`."""

from pathlib import Path
from typing import Final

from lb.telemetry.alarm_kinds import ALARMS, AlarmKind

PAGE: Final = Path(__file__).parents[2] / "docs/reference/alarms.md"
INTRODUCTION: Final = """\
# Alarms

<!-- Generated from lb/telemetry/alarm_kinds.py by `make docs`. Do not edit. -->

[Monitoring](../guides/monitoring.md#alarms-and-notifications) explains how to receive messages.
Alarms also appear in `lb status`, the dashboard, the daemon log and the metric `lb_alarm`.
`lb status` and the dashboard list the problems of the whole cluster, the worst first (`problems` in JSON).
Each message names the command to run next.
For scripts, `lb status --fail-on-alarm` exits with 1 during a `warning` or `critical` alarm.

NAME stands for the alarm's subject: an instance, unless the description says otherwise.
The last column says how long an alarm must last before Accord sends it to the webhook.

| Alarm | Severity | Problem and effect | Sent after |
| --- | --- | --- | --- |
"""
RULES: Final = """
## What sends a message

A cluster normally sends one message for each problem.

| Event | Message | After about |
|---|---|---|
| All backends fail their health checks. | critical | 20 seconds |
| Most pages that used to work fail, even if health checks pass. | critical | 40 seconds |
| The backends hang until the default timeout. | critical | 70 seconds |
| A member dies, or its data disk is full. | critical | 20 seconds |
| One backend fails or is slow, while others work. | warning | 20 seconds |
| A reload fails, a deploy is rolled back, or a certificate expires soon. | warning | 10 seconds |
| The queue keeps rejecting a third of the requests. | warning | 70 seconds |
| A member was stopped and has not returned. | warning | 5 minutes |
| One page fails, while others work. | none | |
| You reload, deploy, upgrade, or restart one member at a time. | none | |

With one request in ten seconds, failing pages can take three minutes to be reported.

By default, Accord does not send alarms that any client can easily raise, because anybody could then wake \
you up.
To change the selection, use `include` and `exclude`:

```toml
[notify]
url = "https://chat.example.com/hooks/KEY"
include = ["overloaded"]
exclude = ["backend-slow"]
```

## Outages

Each instance raises `upstream-down` if no backend is usable, or if for 30 seconds no backend accepts \
connections or half of the pages that used to work fail.
A page fails if it gets a 5xx status or a broken response, or if Accord or the client gives up waiting.
Static files, cached responses, assets, redirects, 4xx responses and paths such as `/healthz` are not pages.

In a [`failover` chain](algorithms.md#failover), a tier that fails raises the alarm even if another serves.
A drained tier raises it only if some of its clients have no other usable tier.

If only some members are affected, the message names them.
The alarm ends once pages work again, usually within a minute, and its message then says `[resolved]`.
It says `[ended]` if Accord can no longer tell, for example because you have removed the upstream.
Accord sends nothing about an upstream while all its routes are in maintenance mode.
The design notes have [the exact conditions](../design/mechanisms.md#alarms).

### What Accord cannot tell apart

Without a failing health check, Accord does not report these outages:

- The site has returned 500, or has hung, since Accord was started or upgraded.
- The site returns its error page with a status below 500.
- Most pages still work, or the failing ones succeed now and then, if only with a redirect.
- A client hides the failures by requesting a working page under many invented URLs.
- Each instance gets almost no requests.
- The upstream carries only TCP connections, or has separate backends for each host name.

Conversely, if a page breaks while hardly any other is requested, Accord reports that the site is down.
On an idle site, a client that can make a working page fail can therefore cause a message.

## Overload

An instance raises `upstream-overloaded` if its queue rejects a tenth of the requests.
It also does so if three quarters of the pages take over a second, and three times as long as usual,
or once a trial of the [automatic limit](limits.md#the-automatic-limit) has found a backlog.
`lb status` then names the paths that are held most, and a notification does not.
The alarm is sent once rejections have lasted a minute, and were a third of its requests.
A slow database is a common cause, so check it before you add backends.

## Failing and slow backends

Accord compares each backend with those that serve the same host name and run the same version.

| Alarm | Condition |
|---|---|
| `backend-degraded` | It is 3 times and 50 ms slower, or fails 10 % of requests (1 % if no other does). |
| `backend-failing` | It is ejected or unreachable, or most requests get 4xx or 5xx while others succeed. |
| `backend-slow` | Most responses take over 100 ms, and five times as long as those of the others. |

On an idle site, a slow or broken page can raise a false alarm if it keeps falling on one backend.
On a quiet site, a backend that returns only 404 may go unreported, unless it fails a health check.

## Delivery

- The leader sends the messages, and may repeat one after a failure.
- Problems that start within a few seconds of each other share one message, even if 1,000 backends fail.
- If an alarm keeps returning, the message about its end is up to 15 minutes late.
- After 20 messages in an hour, they are three minutes apart.
  A new kind of alarm does not wait, and neither does a critical one with a new subject.
- The receiver must return a 2xx status within 10 seconds. After three failures, other members try too.
- If a message cannot be delivered, Accord raises `notify-failed`. It never shows or logs the URL.
- Accord follows no redirects. It uses `HTTPS_PROXY` or `HTTP_PROXY`, except for a loopback address.
- To send a password, percent-encode it, and write the URL as `https://USER:PASSWORD@HOST/PATH`.

## Message format

Each message is a `POST` request with a JSON object.
It contains no secret, and no text that a client or a backend chose.
It does name backends, including those that a token has registered.

| Field | Meaning |
|---|---|
| `text` | The whole message for people, with `&`, `<` and `>` escaped as in HTML. Its wording may change. |
| `instance` | The name of the instance that sent it. |
| `cluster` | The cluster's ID. |
| `count` | The number of events. |
| `events` | At most 100 events, as objects with the following fields. |

| Field of an event | Meaning |
|---|---|
| `alarm` | The alarm's first name, even if it changes, or `deploy-rolled-back`, `voter-demoted` or `test`. |
| `state` | `started`, `ended` or `occurred`. A start can be repeated with news, or be overtaken by its end. |
| `resolved` | Whether the problem was repaired. It is false if the problem ends through removal or silence. |
| `severity` | `critical`, `warning` or `info`. |
| `subject` | What has the problem. A backend is `UPSTREAM/KEY`, and a deploy is `UPSTREAM/ID`. |
| `since` | The start, as Unix time. |
| `instances` | The members that have seen the problem. |
| `summary` | What is wrong, or how it has ended. |
| `effect` | What Accord does about it. |
| `command` | The command to run next. |

## Other receivers

For Discord, append `/slack` to the webhook's URL.
For [ntfy](https://ntfy.sh), append `?tpl=yes&m={{.text}}` to the topic's URL.

For anything else, run an adapter that reads the [JSON message](#message-format) next to each instance, \
and set `url = "http://127.0.0.1:9910/"`.
This one sends email:

```python
import json
import subprocess
from http.server import BaseHTTPRequestHandler, HTTPServer


class Adapter(BaseHTTPRequestHandler):
    def do_POST(self):
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        command = ["mail", "-s", "Accord", "ops@example.com"]
        subprocess.run(command, input=message["text"], text=True, check=True)
        self.send_response(204)
        self.end_headers()


HTTPServer(("127.0.0.1", 9910), Adapter).serve_forever()
```
"""


def row(name: str, kind: AlarmKind) -> str:
    """Return the table row of one alarm."""
    sent = f"{kind.delay_s:g} s" if kind.notifies else "Not by default"
    if name == "upstream-overloaded":
        sent = "[60 s of rejections](#overload)"
    text = f"| `{name}` | {kind.severity} | {kind.summary}. {kind.effect}. | {sent} |\n"
    return text.format(subject="NAME", upstream="UPSTREAM")


def page() -> str:
    """Return the text of the page."""
    return INTRODUCTION + "".join(row(name, ALARMS[name]) for name in sorted(ALARMS)) + RULES


if __name__ == "__main__":
    PAGE.write_text(page())
