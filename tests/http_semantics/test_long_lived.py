"""Detecting responses that may be slow to start or may pause, by headers and by path."""

import pytest

from lb.http.long_lived import is_long_poll, is_streaming
from lb.http1.parser import parse_request_head, parse_response_head


def late(method: str, target: str, field: str = "") -> bool:
    data = f"{method} {target} HTTP/1.1\r\nHost: a\r\n{field}\r\n".encode()
    return is_long_poll(parse_request_head(data, None, 8192, 100))


def pauses(kind: str, *, target: str = "/", sized: bool = False) -> bool:
    framing = "Content-Length: 9" if sized else "Transfer-Encoding: chunked"
    data = f"HTTP/1.1 200 OK\r\nContent-Type: {kind}\r\n{framing}\r\n\r\n".encode()
    request = f"POST {target} HTTP/1.1\r\nHost: a\r\n\r\n".encode()
    return is_streaming(parse_request_head(request, None, 8192, 100), parse_response_head(data, None))


@pytest.mark.parametrize(
    "field",
    [
        "Accept: text/event-stream",
        "accept: application/json, text/event-stream",  # MCP clients send this with every request.
        "Accept: application/x-ndjson",
        "Content-Type: application/grpc",
        "Content-Type: application/grpc-web-text",
        "Content-Type: application/connect+proto",
        "Connect-Protocol-Version: 1",
        "Prefer: respond-async, wait=300",
        "X-SignalR-User-Agent: Microsoft SignalR/10.0 (Browser)",
    ],
)
def test_request_headers_can_indicate_a_slow_response(field: str) -> None:
    assert late("POST", "/", f"{field}\r\n")


@pytest.mark.parametrize(
    "field",
    ["Accept: text/html,application/xhtml+xml,*/*;q=0.8", "Content-Type: application/json",
     "Prefer: return=minimal", "X-Note: text/event-stream"],
)  # fmt: skip
def test_other_headers_do_not_indicate_a_slow_response(field: str) -> None:
    assert not late("POST", "/", f"{field}\r\n")


@pytest.mark.parametrize(
    "target",
    [
        "/v1/chat/completions",
        "/openai/deployments/m/chat/completions?api-version=2024-10-21",
        "/api/chat/completions",
        "/v1/completions",
        "/v1/responses",
        "/llm/responses/",
        "/anthropic/v1/messages?beta=true",
        "/v1/images/generations",
        "/v1/audio/transcriptions",
        "/v1/threads/t_1/runs",
        "/ollama/api/chat",
        "/api/generate",
        "/api/pull",
        "/v1beta/models/gemini-2.5-pro:generateContent",
        "/v1beta/models/gemini-2.5-pro:streamGenerateContent?alt=sse",
        "/model/anthropic.claude/converse-stream",
        "/completion",
        "/v2/models/m/infer",
        "/v1/chat-messages",
        "/threads/t/runs/wait",
        "/reranking",
        "/v1/text-to-speech/abc/stream",
        "/predictions/resnet",
    ],
)
def test_post_to_an_llm_api_may_be_slow(target: str) -> None:
    assert late("POST", target)
    assert not late("GET", target)


@pytest.mark.parametrize(
    "target",
    ["/", "/v1/models", "/v1/completions/7", "/?x=/v1/messages", "/chat", "/report/generate.pdf",
     "/unmessages"],
)  # fmt: skip
def test_post_to_other_paths_may_not_be_slow(target: str) -> None:
    assert not late("POST", target)


@pytest.mark.parametrize("sized", [False, True])
@pytest.mark.parametrize(
    "kind",
    [
        "text/event-stream;charset=utf-8",
        "application/grpc-web+proto",
        "application/grpc-web-text",
        "application/connect+json",
        "application/x-ndjson",
        "text/ndjson",
        "application/jsonl",
        "application/cbor-seq",
        "application/x-json-stream",
        "application/json-seq",
        "application/geo+json-seq",
        "application/stream+json",
        "application/json;stream=watch",
        "application/vnd.kubernetes.protobuf;stream=watch",
        "application/vnd.amazon.eventstream",
        "application/vnd.docker.raw-stream",
        "Multipart/X-Mixed-Replace; boundary=x",
        'multipart/mixed; boundary="graphql"; subscriptionSpec=1.0',
    ],
)
def test_streaming_content_types_may_pause(kind: str, sized: bool) -> None:
    assert pauses(kind, sized=sized)


@pytest.mark.parametrize(
    "kind",
    ["application/octet-stream", "application/json", "application/json-patch+json", "text/html",
     "video/mp4", "multipart/form-data; boundary=x", "application/jsonml"],
)  # fmt: skip
def test_downloads_may_not_pause(kind: str) -> None:
    assert not pauses(kind)


def test_llm_stream_without_a_length_may_pause() -> None:
    assert pauses("application/json", target="/m:streamGenerateContent")
    assert not pauses("application/json", target="/m:streamGenerateContent", sized=True)
