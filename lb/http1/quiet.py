"""
Which answers may be long in coming, or pause for long: quiet is not dead.

What a request or an answer shows comes first: what it accepts, its type, that it is a call. Where
nothing shows, the paths of well-known APIs decide. No body is read for it, and nobody asks before
a deadline has passed, so whatever is looked at here costs no other request anything.
"""

from __future__ import annotations

import re
from typing import Final

from lb.http1.head import RequestHead, ResponseHead, field_values
from lb.http1.lists import list_items

MEDIA_TYPE_BYTES_MAX: Final = 256  # Examined of one media type, with its parameters.
PATH_TAIL_MAX: Final = 512  # Bytes at the end of a path that are searched for a well-known API.

# Types of bodies that are messages, one after the other, as something happens.
_MESSAGES: Final = re.compile(
    rb"(?:(?:text|application)/(?:x-)?(?:dom-)?event-stream|multipart/(?:x-mixed-replace|mixed)|application/(?:grpc|connect\+"
    rb"|vnd\.amazon\.eventstream|vnd\.docker\.|stream\+json|(?:[\w.-]+\+)?(?:x-)?(?:json|cbor)-seq)"
    rb"|(?:application|text)/(?:[\w.-]+\+)?(?:x-)?(?:[nl]d-?json|json-?l|json-stream"
    rb"|concat(?:enated)?-json)"
    rb"|(?:application|text)/[^\r,]*;[ \t]*stream=watch)"
)
_WAITS: Final = re.compile(rb"wait=(?<!\wwait=)")
_FOLLOWS: Final = re.compile(rb"&(?:watch|follow)=(?:1|[Tt]rue)(?:&|\Z)")
_DOCKERS: Final = re.compile(
    rb"/v\d+\.[\d.]+/(?:libpod/)?(?:events|build|containers/[^/]+/(?:attach|logs|stats|wait))\Z"
)
_CONSULS: Final = re.compile(rb"/v1/(?:kv/|health/|catalog/(?:services?|nodes?)(?:/|\Z))")
_POLLED: Final = re.compile(
    rb"/(?:http-bind|bosh|cometd(?:/[\d.]+)?(?:/connect)?|longpolling/poll|api/v4/jobs/request)/?\Z"
)
# How the paths end by which language models and their like are asked, wherever these APIs begin:
# OpenAI's, Anthropic's, Ollama's, llama.cpp's, vLLM's, Hugging Face's, Google's, Amazon's,
# KServe's, LangGraph's, Dify's, Flowise's, ElevenLabs'.
_MODELS: Final = re.compile(
    rb"(?:/(?:completions?|complete|responses(?:/compact)?|(?:chat-|completion-)?messages"
    rb"|embeddings?|rerank(?:ing)?|infill|generate(?:[_/]stream)?|inference|ocr|pooling|classify|score"
    rb"|runs/(?:wait|stream)|workflows/run|text-to-speech/[^/]+(?:/stream)?"
    rb"|images/(?:generations|edits|variations)|audio/(?:speech|transcriptions|translations)"
    rb"|api/(?:chat|embed|pull|push|create)|v\d/chat|threads/(?:[^/]+/)?runs|invocations|infer"
    rb"|predict(?:ions?(?:/[^/]+)?)?"
    rb"|model/[^/]+/(?:invoke|converse)(?:-[a-z-]+)?|sdapi/v1/(?:txt|img)2img)"
    rb"|:(?:(?:stream)?generateContent|(?:batch)?embedContents?|(?:stream)?(?:raw)?predict))/?\Z",
    re.IGNORECASE,
)


def brings_messages(head: ResponseHead) -> bool:
    """Whether an answer says that it tells what happens, as it happens."""
    lines = head.fields.kept
    # X-Accel-Buffering is how an application says so for a response of any type.
    return _names_messages(field_values(lines, b"content-type")) or b"no" in list_items(
        field_values(lines, b"x-accel-buffering")
    )


def _names_messages(values: list[bytes]) -> bool:
    return any(_MESSAGES.match(item[:MEDIA_TYPE_BYTES_MAX]) for item in list_items(values))


def may_pause(request: RequestHead, head: ResponseHead) -> bool:
    """Whether an answer may say nothing for long; a download that stands still may not."""
    return brings_messages(head) or (
        head.fields.length < 0 and (follows(request.target) or _asks_a_model(request))
    )


def may_be_late(request: RequestHead) -> bool:
    """Whether a request may be answered only once something happens, or all is written."""
    lines = request.fields.kept.lower()
    return (
        _names_messages(field_values(lines, b"accept"))
        or any(
            value.startswith((b"application/grpc", b"application/connect+"))
            for value in field_values(lines, b"content-type")
        )
        or b"\r\nconnect-protocol-version:" in lines
        or any(_WAITS.search(value) for value in field_values(lines, b"prefer"))
        or b": microsoft signalr/" in lines  # SignalR may use any path; its clients name it.
        or polls(request.target)
        or _asks_a_model(request)
    )


def _asks_a_model(request: RequestHead) -> bool:
    path = request.target.partition(b"?")[0]
    return request.method == b"POST" and _MODELS.search(path[-PATH_TAIL_MAX:]) is not None


def follows(target: bytes) -> bool:
    """
    Whether Kubernetes, Docker, CouchDB or Syncthing is asked for news: their answers don't say.

    That is `kubectl get -w` and `logs -f`; `docker run`, `logs -f`, `wait` and `events`; feeds of
    changes and Syncthing's events, which say something once a minute, just too late for
    `timeouts.stall`.
    """
    path, _, query = target.partition(b"?")
    if b"/api/" in path or b"/apis/" in path:
        return _FOLLOWS.search(b"&" + query) is not None
    if path.endswith((b"/_changes", b"/_db_updates")):
        return b"&feed=" in b"&" + query
    if path.endswith((b"/rest/events", b"/rest/events/disk")):
        return b"&since=" in b"&" + query
    return _DOCKERS.search(path[-PATH_TAIL_MAX:]) is not None


def polls(target: bytes) -> bool:
    """
    Whether a backend is asked to answer only once something happens.

    That is Consul, Nomad and Matrix; by their paths XMPP over HTTP (BOSH), CometD, Odoo and GitLab,
    which runners ask for jobs; and Elasticsearch and OpenSearch by `wait_for_`.
    A number called `index` may be a page's elsewhere; `wait` beside it, or Consul's paths, tell.
    """
    path, _, query = target.partition(b"?")
    if _POLLED.search(path[-PATH_TAIL_MAX:]):
        return True
    query = b"&" + query
    if b"/_" in path and b"&wait_for_" in query:
        return True
    if path.endswith(b"/sync"):
        return b"/_matrix/client/" in path and b"&timeout=" in query
    if b"/v1/" not in path or b"&index=" not in query:
        return False
    return b"&wait=" in query or _CONSULS.search(path) is not None
