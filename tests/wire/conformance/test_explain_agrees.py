"""Send the same generated requests to `lb explain` and to a worker, which must agree on each."""

import random
import re

import pytest

from harness.wire.proxy import Origin, Proxy, response, response_script
from lb.admin.explain.explain import DecodedSnapshot, ExplainRequest, explain_request
from lb.model import AccessLog, Endpoint, Listener, Respond, Route, Upstream, WorkerConfig
from lb.net.cidr import ClientNetworks

REQUESTS = 300
VIA = "lb-00000000"
BLOCKED = "192.0.2.66"
LISTENER = Listener("web", (), ready_path="/ready", trusted_proxies=("127.0.0.1/32",))
HALVES = (("app", 0.5), ("canary", 0.5))
ROUTES = (
    Route("all", hosts=("a.test",), upstream="app"),
    Route("admin", hosts=("a.test",), path="/admin", respond=Respond(403)),
    Route("office", hosts=("a.test",), path="/admin", clients=("198.51.100.0/24",), upstream="canary"),
    Route("writes", hosts=("b.test",), path="/api", methods=("POST",), upstream="canary"),
    Route("by_cookie", hosts=("a.test",), path="/cookie", split=HALVES, split_by="cookie:id"),
    Route("by_header", hosts=("a.test",), path="/header", split=HALVES, split_by="header:x-id"),
    Route("by_query", hosts=("a.test",), path="/query", split=HALVES, split_by="query:id"),
    Route("shop", hosts=("shop.test",), upstream="app", site="shop"),
    Route("vault", hosts=("shop.test",), path="/api", upstream="app", site="shop", requires_client_cert=True),
)
HOSTS = ("a.test", "a.test", "a.test", "A.test:8080", "a.test.", "b.test", "shop.test", "other.test", "a b")
METHODS = ("GET", "GET", "GET", "POST", "OPTIONS", "TRACE", "get", "CONNECT")
PATHS = (
    "/", "/ready", "/admin", "/Admin/x", "/admin%2Fx", "/admin/../x", "//x/./y", "/../x", "/api", "/cookie",
    "/cookie", "/header", "/query", "/.well-known/acme-challenge/" + "t" * 43,
)  # fmt: skip


def generate_request(rng):
    def some_id():
        return str(rng.randrange(100))

    optional = [
        ("X-Forwarded-For", rng.choice([BLOCKED, "198.51.100.7", "198.51.100.8", "203.0.113.9", "junk"])),
        ("Cookie", "theme=dark"),
        ("Cookie", f'id="{some_id()}"'),
        ("X-Id", some_id()),
        ("X-Id", some_id()),
    ]
    rare = [("Max-Forwards", rng.choice("001x")), ("Via", ", ".join([f"1.1 {VIA}"] * rng.choice([1, 4])))]
    headers = [("Host", rng.choice(HOSTS)), ("Connection", "close")]
    headers += [each for each in optional if rng.random() < 0.6]
    headers += [each for each in rare if rng.random() < 0.15]
    target = rng.choice(PATHS) + rng.choice(["", "", f"?id={some_id()}"])
    return ExplainRequest(rng.choice(METHODS), target, headers, client="127.0.0.1")


def explained_outcome(request, decoded):
    """Return the status, the upstream, and the path that the upstream receives."""
    result = explain_request(request, decoded).result
    if "without a verified certificate gets a 403" in result["reason"]:
        return 403, None, None
    if result["action"] != "forward":
        return result["status"], None, None
    normalised = re.search(r"normalised to (\S+)", result["reason"])
    return 200, result["upstream"], normalised[1] if normalised else request.url.partition("?")[0]


def real_outcome(request, proxy, origins):
    lines = [f"{request.method} {request.url} HTTP/1.1", *request.header_lines(), "", ""]
    reply = proxy.talk("\r\n".join(lines).encode())
    upstream = reply.partition(b"\r\n\r\n")[2].decode()
    if upstream not in origins:
        return int(reply[9:12]), None, None
    return int(reply[9:12]), upstream, origins[upstream].requests[-1].split()[1].decode().partition("?")[0]


@pytest.mark.parametrize(("seed", "blocks", "thumbprint"), [(1, [BLOCKED], "print"), (2, [], "")])
def test_explain_predicts_the_response_of_a_worker(seed, blocks, thumbprint):
    rng = random.Random(seed)
    with (
        Origin(response_script(response(b"app"))) as app,
        Origin(response_script(response(b"canary"))) as canary,
        Proxy([], listener=LISTENER) as proxy,
    ):
        origins = {"app": app, "canary": canary}
        config = WorkerConfig(
            "test",
            VIA,
            listeners=(proxy.listener,),
            routes=ROUTES,
            upstreams=tuple(map(Upstream, origins)),
            access_log=AccessLog(output="off"),
            maintenance=(("shop", ("198.51.100.7/32",)),),
            acme_hosts=("a.test", "shop.test"),
            acme_thumbprint=thumbprint,
        )
        endpoints = {name: (Endpoint(each.address, each.address),) for name, each in origins.items()}
        proxy.call(lambda: proxy.server.config.install(config, endpoints, {}))
        proxy.call(lambda: proxy.server.config.set_blocklist(dict.fromkeys(blocks, 1e10)))
        decoded = DecodedSnapshot(config, endpoints, {}, 1, blocked=ClientNetworks(blocks))
        seen = set()

        for _ in range(REQUESTS):
            request = generate_request(rng)
            outcome = real_outcome(request, proxy, origins)
            assert explained_outcome(request, decoded) == outcome, request
            seen.add(outcome[1] or outcome[0])

    assert seen >= {"app", "canary", 200, 400, 403, 404, 405, 501, 503, 508}
