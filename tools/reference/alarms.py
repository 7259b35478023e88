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
`lb status` and the dashboard list the problems of the whole cluster, the worst first.
A problem that several members report appears once.
`lb status -o json` has that list in `problems`.
For scripts, `lb status --fail-on-alarm` exits with 1 during a `warning` or `critical` alarm.

NAME stands for the alarm's subject: an instance, unless the description says otherwise.
The last column says how long an alarm must last before Accord sends it to the webhook.

| Alarm | Severity | Problem and effect | Next command | Sent after |
| --- | --- | --- | --- | --- |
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

Each instance raises `upstream-down` in these cases:

- No backend is usable, or the upstream is in panic mode.
  While requests can still succeed, the message says "at risk", and another follows if they then fail.
- For 30 seconds, and for at least five requests, no backend has accepted a connection.
- For 30 seconds, at least five requests that used to succeed have failed, and so have half of the pages.

A request fails if it gets a 5xx status or a broken response, or if Accord or the client gives up waiting.
A failure in the queue counts only until any page succeeds.
Static files, cached responses, assets, redirects, 4xx responses and paths such as `/healthz` are not pages.
One client's failures suffice only if no other client has used the site for five minutes.
The alarms of the individual backends are not sent, unless they outlast the outage.

A message names the affected members if health checks or pages show that another member is spared.
It is critical if one of them holds a virtual address, or has had failing requests in the last minute.
For a TCP upstream, any open or recent connection counts, and for a `forward_auth` service, any recent 5xx.
The same rule applies to `no-primary` and `primary-disputed`.
Another message follows if the severity changes, if the outage spreads to all members, \
or if a virtual address leaves an affected member.

In `lb status`, the dashboard and the metrics, `upstream-down` is critical, with two exceptions.
While all sites of the upstream are in maintenance mode, its alarms have the severity `info`.
The alarm is a warning on a member that holds no virtual address and has no failing requests, \
if the upstream works on another member and on every holder.

An outage of pages ends ten seconds after a failed page works again, unless further requests fail.
It also ends if any page works on another member, and none has failed for 30 seconds.
Other pages end it if they outnumber the failed ones, and three clients get them or a minute has no failure.
If the failed URLs have only ever returned assets or redirects, those responses end it too.
If you remove a failing health check, and no page works or fails for a minute, the message says `[ended]`.
It also says `[ended]` instead of `[resolved]` if you remove the upstream, or if no request shows its \
state for an hour.
So does the message about a failing backend that you drain, remove or override.

Accord sends nothing about an upstream while all its routes are in maintenance mode, apart from those for \
ACME challenges.
If it still fails 15 seconds after `lb maintenance off`, the message follows.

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
It also does so if three quarters of the pages take over a second, and three times as long as usual.
The alarm is sent once rejections have lasted a minute, and were a third of its requests, and at least ten.
If `notify.include` lists the alarm, it is always sent after 11 seconds, unless the upstream is down.
A slow database is a common cause, so check it before you add backends.

## Failing and slow backends

Accord compares each backend with those that serve the same host name and run the same version.

| Alarm | Condition |
|---|---|
| `backend-degraded` | It is 3 times and 50 ms slower, or fails 10 % of requests (1 % if no other does). |
| `backend-failing` | It is ejected or unreachable, or most requests get 4xx or 5xx while others succeed. |
| `backend-slow` | Most responses take over 100 ms, and five times as long as those of the others. |

The first covers up to 40 seconds of requests, so it can appear for that long after a recovery.
The last two end when the backend responds well, is drained or removed, or has no bad response for an hour.
If clients can choose their backend, as with sticky sessions, both need an ejection or a slow health check.
On an idle site, a slow or broken page can raise a false alarm if it keeps falling on one backend.
On a quiet site, a backend that returns only 404 may go unreported, unless it fails a health check.

## Delivery

- The leader sends the messages. A message may be repeated if its sender fails or is cut off \
while it delivers the message.
- A member that is cut off sends `no-quorum` itself, and holds back its alarms about backends for a minute.
- Problems that start within a few seconds of each other share one message, even if 1,000 backends fail.
- If an alarm returns within 15 minutes, its end is sent a minute late, and the next time 15 minutes late.
- After 20 messages in an hour, they are three minutes apart.
  A new kind of alarm does not wait, and neither does a critical one with a new subject.
- The receiver must return a 2xx status within 10 seconds. After three failures, other members try too.
- If a message cannot be delivered, Accord raises `notify-failed`. It never shows or logs the URL.
- After the status 400, 413 or 422, Accord tries shorter forms of the message.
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
    text = f"| `{name}` | {kind.severity} | {kind.summary}. {kind.effect}. | `{kind.command}` | {sent} |\n"
    return text.format(subject="NAME", upstream="UPSTREAM")


def page() -> str:
    """Return the text of the page."""
    return INTRODUCTION + "".join(row(name, ALARMS[name]) for name in sorted(ALARMS)) + RULES


if __name__ == "__main__":
    PAGE.write_text(page())
