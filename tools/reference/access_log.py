"""Generate docs/reference/access-log.md: `PYTHONPATH=tools python -m reference.access_log`."""

import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from lb import model
from lb.config.sections.schema import AccessLog
from lb.telemetry.access_log_format import (
    COMBINED,
    FIELD_DESCRIPTIONS,
    FIELDS,
    TEMPLATE_FIELDS,
    make_log_formatter,
)
from lb.telemetry.request_record import CACHE_DESCRIPTIONS, OUTCOME_DESCRIPTIONS, Record

PAGE: Final = Path(__file__).parents[2] / "docs/reference/access-log.md"
TEMPLATE: Final = '{client} "{method} {path}" {status} {duration_ms} {header:user-agent}'
JSON_TEMPLATE: Final = '{{"@timestamp":{ts},"http":{{"status":{status},"request":"{method} {path}"}}}}'
SELECTED: Final = ("ts", "client", "status", "user_agent", "header:x-tenant", "response_header:content-type")
EXAMPLE: Final = {
    "backend_key": "10.0.0.5:80",
    "body_out": 512,
    "bytes_in": 0,
    "bytes_out": 640,
    "cache": "",
    "client_address": "203.0.113.7",
    "connect_s": None,
    "end": "ok",
    "ended": 1_770_161_405.25,
    "first_byte_s": 0.0118,
    "host": b"shop.example",
    "listener_name": "web",
    "method": b"GET",
    "minor": 1,
    "raw_headers": b"GET /cart?page=2 HTTP/1.1\r\nUser-Agent: curl/8.14.1\r\n\r\n",
    "plugin": "",
    "request_id": b"3f9c2a71-1b",
    "response_headers": b"\r\nContent-Type: text/html",
    "reused": True,
    "user": b"",
    "backend_error": "",
    "failover": "",
    "grpc_status": 0,
    "has_failed": False,
    "site_name": "",
    "route_name": "shop",
    "scheme": b"https",
    "seconds": 0.0124,
    "status": 200,
    "target": b"/cart?page=2",
    "tries": [("10.0.0.5:80", 0.0124, "ok", "")],
    "upstream_name": "app",
}

TEXT: Final = """\
# Access log format and fields

<!-- Generated from lb/telemetry by `make docs`. Do not edit. -->

Accord writes one line per request, when the request ends.
`access_log.output` sets the destination: a file path, `"stdout"`, `"off"`, syslog or journald.
With `access_log.site_output`, each site's lines go to its own file instead, in the same format.
A worker keeps at most 64 of these files open, and drops and counts the lines for one that it cannot open.
If the disk is full or a destination cannot keep up, Accord drops lines instead of delaying requests, and \
`lb status` reports that.
[Monitoring](../guides/monitoring.md#logs) has an example config.

## Formats

`access_log.format` is `"json"`, `"combined"` or a template.
The default is `"{default}"`.

### JSON

Each line is one JSON object.
The `plugin`, `cache`, `site`, `user`, `backend_error`, `grpc_status` and `closed_by` fields appear only if \
not empty.

```json
{json_line}
```

To log other [fields](#fields), list them in `access_log.fields`.
If the list contains `"default"`, each line starts with the default fields shown above.

```toml
[access_log]
fields = {selected}
```

A header that is absent is written as `null`.

### Combined

`"combined"` is the Combined Log Format of nginx and Apache.

It is equivalent to this template:

```text
{combined}
```

### Custom templates

A template is one line of text with field names in braces.

```toml
[access_log]
format = '{template}'
```

```text
{template_line}
```

An empty or missing value is written as `-`.
For a literal brace, write `{{{{` or `}}}}`.
Values can contain spaces, so put quotes around fields such as `user_agent`.

### JSON templates

To rename or nest fields, write a template that is a JSON object.
A field outside quotes keeps its JSON type: `status` is a number, and `ts` is a string.
A field inside quotes, as in `"{{method}} {{path}}"`, is inserted into the quoted string.

```toml
[access_log]
format = '{json_template}'
```

```json
{json_template_line}
```

### Escaping and redaction

In every format, non-ASCII bytes that a client sent are written as `\\xNN`.
In the text formats, control characters, double quotes and backslashes are escaped in the same way.

To log a header's value as `***`, add the header's name to `access_log.redact`.
If `access_log.redact` contains `"query"`, Accord hides the request's query string, and also the query and \
fragment of URLs in headers such as `Referer`.
An entry such as `"query:pin_code"` hides that parameter's value there, also in spellings such as \
`PIN%5FCODE` and `pin_code[]`.

Accord hides credentials by default: headers, query parameters and parameters in the path whose \
[names suggest one](../design/mechanisms.md#credentials-in-logs), such as `Authorization`, `api_key` or \
`;jsessionid=`, are logged as `***`.
To show one, add the header's name, `"query:NAME"`, or `"query"` for all parameters, to `access_log.reveal`.
Add other names, such as `code`, to `access_log.redact`.
`access_log.redact` also applies to `lb tail`, if every instance sets it.

If the log goes to a pipe, syslog or journald, each line is limited to 4,096 bytes.
To fit this limit, Accord shortens individual values, so a JSON line stays valid.

## Log rotation

To rotate a log, rename the file and then send `SIGUSR1` to Accord.
logrotate's `copytruncate` also works, but loses any lines that Accord writes between the copy and the \
truncation.

## Syslog

`access_log.output` and `log.output` accept `"syslog"` (`/dev/log`) and `"syslog+unix:///PATH"`.
For a server, use `"syslog://HOST:PORT"` (UDP) or `"syslog+tcp://HOST:PORT"`.
The parameter `facility` can be `daemon` (the default), `user`, or `local0` to `local7`.
The parameter `tag` replaces the program name, which is `lb-access` or `lb`.
An example is `"syslog+tcp://logs.internal:514?facility=local7"`.

Accord sends unencrypted RFC 5424 messages, so to encrypt them, log to a local rsyslog that forwards over \
TLS.
Prefer TCP, because Accord cannot detect lines lost over UDP.
Even over TCP, lines in transit can be lost without warning if the server stops.

This config makes rsyslog receive the access log over TCP, and store it as plain JSON lines:

```text
module(load="imtcp")
input(type="imtcp" port="514")
template(name="accord" type="string" string="%$.line%\\n")
if $programname == "lb-access" then {{
  set $.line = ltrim($msg);
  action(type="omfile" file="/var/log/accord.json" template="accord")
  stop
}}
```

In syslog-ng, use the source `network`, because `syslog` expects a length prefix that Accord does not send:

```text
source s_accord {{ network(port(514) transport(tcp) flags(syslog-protocol)); }};
destination d_accord {{ file("/var/log/accord.json" template("${{MESSAGE}}\\n")); }};
log {{ source(s_accord); filter {{ program("lb-access"); }}; destination(d_accord); }};
```

## GoAccess and lnav

Remove the lines for proxied TCP connections, which GoAccess treats as invalid:

```bash
grep -v '"method":"TCP"' access.log | goaccess - -o report.html --date-format=%Y-%m-%d --time-format=%T \\
  --log-format='{{"ts":"%dT%t.%^","client":"%h","host":"%v","method":"%m","path":"%U","query":"%q",\
"proto":"%H","status":"%s","duration_ms":"%L.%^","bytes_out":"%b"}}'
```

Pass the logs of all instances to one run, with `grep -h`, because `--restore` gives wrong totals.
Tools that expect nginx's logs, such as fail2ban, need `access_log.format = "combined"`.

To query JSON logs in lnav, first run `lnav -i conf/lnav/accord.json`:

```bash
lnav -n -c ';SELECT backend, outcome, count(*) FROM accord_log WHERE status >= 500 GROUP BY 1, 2' access.log
```

## Fields

These fields are in the default JSON line, and are available in `access_log.fields` and in templates.

{fields}

These fields are available only in `access_log.fields` and in templates.

{template_fields}

## Attempts

A request that is retried has several attempts, which `tries` lists in order.
In JSON, each attempt is an object with `backend`, `duration_ms` and `outcome`.
If Accord connected to an address other than `backend`, as with a DNS name, `endpoint` gives that address.
In a template, attempts are written as `backend:duration_ms:outcome` and separated by commas.

## TCP connections

Accord writes one line for each [TCP connection](../guides/protocols.md), when the connection ends.
`host` is the TLS server name (SNI) if Accord read one, and `path` and `query` are empty.
`bytes_in` counts the bytes received from the client, and `bytes_out` counts those received from the backend.
`status` is 200 if Accord connected to a backend, whatever happened afterwards.
Otherwise, `status` is the code that an HTTP request would get for the same error, such as 403 or 503.

## Outcomes

The `outcome` field reports how a request or an attempt ended, like HAProxy's termination state.
In the table, the code in parentheses is the status that the client receives.
If an error occurs after the response has started, Accord aborts the response, and logs the status that \
the client already received.
For causes and fixes, see [Troubleshooting](../guides/troubleshooting.md).

{outcomes}

## Cache results

On routes with [caching](../guides/caching.md), the `cache` field has one of these values.

{cache_results}
"""


def example(log_format: str = "json") -> str:
    """Return the example request as a log line."""
    record = Record()
    for name, value in EXAMPLE.items():
        setattr(record, name, value)
    formatter = make_log_formatter(model.AccessLog(format=log_format), "lb-1", 0)
    return formatter.lines([record])[0].decode().rstrip()


def table(heading: str, descriptions: Mapping[str, str], names: Iterable[str]) -> str:
    """Return a Markdown table with the description of each name."""
    rows = [f"| `{name}` | {descriptions[name]} |" for name in names]
    return "\n".join([f"| {heading} | Description |", "| --- | --- |", *rows])


def page() -> str:
    """Return the text of the page."""
    template_only = [name for name in TEMPLATE_FIELDS if name not in FIELDS]
    return TEXT.format(
        default=AccessLog().format,
        json_line=example(),
        selected=json.dumps(SELECTED),
        json_template=JSON_TEMPLATE,
        json_template_line=example(JSON_TEMPLATE),
        combined=COMBINED,
        template=TEMPLATE,
        template_line=example(TEMPLATE),
        fields=table("Field", FIELD_DESCRIPTIONS, FIELDS),
        template_fields=table("Field", FIELD_DESCRIPTIONS, template_only),
        outcomes=table("Outcome", OUTCOME_DESCRIPTIONS, OUTCOME_DESCRIPTIONS),
        cache_results=table("Value", CACHE_DESCRIPTIONS, CACHE_DESCRIPTIONS),
    )


if __name__ == "__main__":
    PAGE.write_text(page())
