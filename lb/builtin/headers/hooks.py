"""The hooks of the `headers` plugin."""

from typing import Final

from lb.http.headers import HeaderChanges, Headers
from lb.plugin.message_state import RequestState, ResponseState, headers_of_request, headers_of_response

HEADER_PREFIX: Final = "header:"
RECEIVED_QUERY: Final = "_received_query"


class Template:
    """
    A header whose value has placeholders.

    `pieces` alternates between text and the names of attributes, and begins and ends with text. The
    attribute `backend` belongs to the response, and all others to the request. A name with
    `HEADER_PREFIX` stands for a request header.
    """

    def __init__(self, name: str, pieces: list[str], *, appends: bool) -> None:
        self._name = name
        self._pieces = pieces
        self._appends = appends
        self._copies = any(each.startswith(HEADER_PREFIX) for each in pieces[1::2])
        self._may_be_absent = self._copies or RECEIVED_QUERY in pieces[1::2]

    def write(self, headers: Headers, req: object, res: object) -> None:
        """Set or append the header. Raise ValueError if its name or value is invalid."""
        pieces = self._pieces
        value = pieces[0]
        for at in range(1, len(pieces), 2):
            name = pieces[at]
            if self._copies and name.startswith(HEADER_PREFIX):
                text = _request_header(req, name.removeprefix(HEADER_PREFIX))
            else:
                text = getattr(res if name == "backend" else req, name)
            value = value + text + pieces[at + 1]
        if self._may_be_absent and not value:
            if not self._appends:  # The client's own value must not pass for the configured one.
                headers.remove(self._name)
        elif self._appends:
            headers.append(self._name, value)
        else:
            headers.set(self._name, value)


def _request_header(req: object, name: str) -> str:
    values = headers_of_request(req).all(name) if isinstance(req, RequestState) else []
    return ", ".join([each for each in values if each])


class HeaderSteps:
    """The changes to one message, in order. With `errors`, `on_response` also changes Accord's own errors."""

    def __init__(self, steps: list[HeaderChanges | Template], *, errors: bool) -> None:
        self._steps = steps
        self._errors = errors

    def on_request(self, req: RequestState) -> None:
        """Change the request's headers."""
        self.apply(headers_of_request(req), req, None)

    def on_response(self, req: RequestState, res: ResponseState) -> None:
        """Change the response's headers."""
        headers = headers_of_response(res)
        # Skip generated errors by default: a Cache-Control meant for pages could make caches store a
        # one-second outage for a month.
        if res.backend or res._status < 400 or self._errors or "age" in headers:
            self.apply(headers, req, res)

    def on_successful_response(self, req: RequestState, res: ResponseState) -> None:
        """Change the response's headers, unless it is an error."""
        if res._status < 400:
            self.apply(headers_of_response(res), req, res)

    def apply(self, headers: Headers, req: object, res: object) -> None:
        """Change `headers`, and take the values of placeholders from `req` and `res`."""
        for step in self._steps:
            if isinstance(step, Template):
                step.write(headers, req, res)
            else:
                headers.apply(step)
