"""
A client that openapi-python-client generates from `/openapi.json` calls every operation.

Every call must succeed against a real cluster, and the client must parse the response. The body is
also validated against a copy of its schema that allows no undeclared fields, so the test fails if a
handler returns a field that is missing from `lb/admin/api_types`.
"""

import importlib
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, get_args, get_type_hints

import jsonschema_rs
import pytest

from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, until
from lb.admin.server import openapi_document

# `make test-full` installs the generator in the tools environment, inside the virtual environment.
GENERATOR = Path(sys.prefix, "tools/bin/openapi-python-client")
PACKAGE = "accord_client"
DOCUMENT = openapi_document()
OPERATIONS = {
    operation["operationId"].replace("-", "_"): operation
    for methods in DOCUMENT["paths"].values()
    for operation in methods.values()
}
STRICT_SCHEMAS = {
    name: schema | {"additionalProperties": name == "Backup"}  # A backup's fields are internal.
    for name, schema in DOCUMENT["components"]["schemas"].items()
}
SITE = """
[listener.web]
address = "127.0.0.1:${PORT}"
[route.shop]
path = "/shop"
upstream = { app = "90%", other = "10%" }
[route.cached]
path = "/cached"
upstream = "app"
cache = { default_ttl = "1h" }
plugins = [{ use = "headers", response = { set = { X-Test = "yes" } } }]
[route.broken]
path = "/broken"
upstream = "other"
[site.blog]
host = "blog.example"
tls = false
upstream = "app"
route.feed.path = "/feed"
runtime_hosts.allow = "*"
[upstream.app]
backends = ["BACKEND"]
health = { path = "/" }
[upstream.db]
backends = ["BACKEND"]
primary = "elect"
without_quorum = "serve"
health = { type = "tcp" }
[upstream.other]
backends = ["127.0.0.1:3"]
"""


def validate(body: object, schema: dict[str, Any]) -> None:
    """Fail if `body` does not match `schema`, or has a field that the schema does not declare."""
    jsonschema_rs.validate({**schema, "components": {"schemas": STRICT_SCHEMAS}}, body)


class GeneratedClient:
    """Calls the generated functions by operation ID, and records which ones succeeded."""

    def __init__(self, instance: Instance) -> None:
        self.instance = instance
        self.succeeded: set[str] = set()
        self.responded: list[object] = []  # The responses whose headers have arrived.

    def __call__(self, name: str, *path: str, fails: int = 0, **arguments: Any) -> Any:
        """Return the parsed response. It must have the status `fails` if that is set, else 2xx."""
        operation = OPERATIONS[name]
        module = importlib.import_module(f"{PACKAGE}.api.{operation['tags'][0]}.{name}")
        hints = get_type_hints(module.sync_detailed)
        for key in arguments.keys() & {"body", "view", "wait"}:  # Convert to the generated classes.
            cls = next(iter(get_args(hints[key])), hints[key])
            arguments[key] = getattr(cls, "from_dict", cls)(arguments[key])
        with importlib.import_module(PACKAGE).AuthenticatedClient(
            f"http://127.0.0.1:{self.instance.admin_port}",
            token=self.instance.token,
            timeout=WAIT_TIMEOUT_S,
            verify_ssl=False,  # The calls use plain HTTP, and loading the CAs is slow.
            httpx_args={"trust_env": False, "event_hooks": {"response": [self.responded.append]}},
        ) as client:
            response = module.sync_detailed(*path, client=client, **arguments)
        status = response.status_code
        assert (status == fails) if fails else (status < 300), (name, response.content)
        [(media, content)] = operation["responses"]["default" if fails else f"{status:d}"]["content"].items()
        if media.endswith("json"):
            body = json.loads(response.content)
            validate(body, content["schema"])
            assert response.parsed.to_dict() == body, name
        if not fails:
            self.succeeded.add(name)
        return response.parsed


@pytest.fixture
def generated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Generate the client, and make it importable. A warning means that a schema was dropped."""
    assert GENERATOR.exists(), f"{GENERATOR} is missing; `make test-full` installs it"
    (tmp_path / "openapi.json").write_text(json.dumps(DOCUMENT))
    (tmp_path / "generator.yml").write_text("post_hooks: []")  # Do not format the code.
    options = f"--path openapi.json --config generator.yml --output-path {PACKAGE} --meta none"
    command = [str(GENERATOR), "generate", "--fail-on-warning", *options.split()]
    subprocess.run(command, cwd=tmp_path, check=True)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in [each for each in sys.modules if each.startswith(PACKAGE)]:
        del sys.modules[name]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with closing(Backend("app")) as backend:
        made = Cluster(tmp_path, SITE.replace("BACKEND", backend.address), token="t" * 32)
        for each in made:  # A rolled-out config is shared, so it cannot contain the port itself.
            each.environ = {"PORT": str(each.port)}
        try:
            yield made
        finally:
            made.end()


def form_cluster(call: GeneratedClient, cluster: Cluster) -> None:
    cluster["a"].start()
    cluster["b"].start()
    assert call("post_cluster_bootstrap").cluster
    cluster["c"].launch()
    cluster.wait_formed()
    assert call("put_cluster_members_name", "c", body={"address": cluster["c"].peer_address}).member == "c"
    assert [each.name for each in call("get_cluster").members] == ["a", "b", "c"]
    call("get_cluster_ok_to_stop")


def change_backends(call: GeneratedClient) -> None:
    backend, path = "upstreams_upstream_backends_backend", ("app", "leased")
    spec = {"address": "127.0.0.1:2", "ttl": "1h", "labels": {"agent": "a"}}
    assert call(f"put_{backend}", *path, body=spec, wait="all").backend.ttl == 3600
    assert call(f"patch_{backend}", *path, body={"weight": 3}, for_="1h").backend.weight == 3
    assert call(f"post_{backend}_renew", *path).ttl == 3600
    for operation in ("get_agents_agent", "post_agents_agent_renew"):
        assert call(operation, "a").upstreams["app"].backends[0].name == "leased"
    assert call(f"post_{backend}_override", *path, body={"to": "down"}).forced == "down"
    assert "b" in call(f"get_{backend}", *path, view="cluster").members
    call("get_status")
    assert call("patch_upstreams_upstream", "app", body={"backends": {"leased": {"weight": 2}}}).upstream
    assert call("get_upstreams_upstream", "app", view="cluster").name == "app"
    assert len(call("get_upstreams", view="cluster", consistent=True).upstreams) == 3
    call(f"delete_{backend}", *path)
    assert call(f"get_{backend}", *path, fails=404).code == "not-found"


def change_traffic(call: GeneratedClient) -> None:
    call("put_splits_name", "shop", body={"shares": {"app": "80%", "other": "20%"}})
    assert call("patch_splits", body={"splits": {"shop": {"app": "50%", "other": "50%"}}}).revision
    assert call("get_splits").splits[0].shares["app"] == "50%"
    assert call("get_status").splits[0].shares["app"] == 0.5
    call("put_clients_client_block", "203.0.113.0/24", for_="1m")
    assert any(each.blocked for each in call("get_clients").clients)
    until(lambda: call.instance.ask("/cached", fields={"Host": "shop"}).status == 200, "a healthy backend")
    assert call.instance.ask("/broken").status >= 500
    split, unrouted, cached = (
        call("post_explain", body={"method": "GET", "url": f"http://shop/{path}", "headers": [["A", "b"]]})
        for path in ("shop", "nowhere", "cached")
    )
    assert (split.route, unrouted.status, cached.cache[0].entry.status) == ("shop", 404, 200)
    failed = until(lambda: call("get_requests").requests, "a failed request")
    assert call("get_requests_id", failed[0].id).routes
    assert call("post_cache_purges", body={"tag": ["a", "b"]}).revision
    call("delete_clients_client_block", "203.0.113.0/24")
    call("delete_splits_name", "shop")
    call("put_sites_name_maintenance", "blog", body={"exempt": ["10.0.0.0/8"]})
    assert call("get_status").maintenance[0].site == "blog"
    feed = call("post_explain", body={"method": "GET", "url": "http://blog.example/feed"})
    assert (feed.site, feed.status, feed.inherited["upstream"]) == ("blog", 503, "app")
    call("delete_sites_name_maintenance", "blog")
    call("put_sites_name_hosts_host", "blog", "a.example")
    call("patch_sites_name_hosts", "blog", body={"add": ["b.example"]})
    call("post_sites_name_hosts_host_retry", "blog", "a.example")
    assert call("get_hosts_host", "a.example").site == "blog"
    call("delete_sites_name_hosts_host", "blog", "a.example")
    assert [each.name for each in call("get_hosts").hosts] == ["b.example"]


def switch_and_deploy(call: GeneratedClient) -> None:
    [primary] = call.instance.backends("db")
    until(lambda: "receives connections" in call.instance.log(), "a primary")
    call("post_upstreams_upstream_reset", "db")
    assert call("patch_backends", body={"machine": "127.0.0.1", "state": "active"}).backends
    assert call("get_removed_backends", machine="127.0.0.1").unreachable == []
    call("put_upstreams_upstream_primary", "db", body={"backend": primary})
    with closing(Backend("next")) as backend:
        body = {"addresses": [backend.address], "step_time": "1s"}
        call("post_deploys_upstream", "app", body=body, allow_shared=True)
        until(lambda: call("get_deploys_upstream", "app").stage == "shifting", "the first step")
        call("post_deploys_upstream_promote", "app")
        until(lambda: call("get_deploys_upstream", "app").stage == "succeeded", "the end of the deploy")
        call("post_deploys_upstream", "app", body={"addresses": ["127.0.0.1:5"]})
        call("post_deploys_upstream_abort", "app")


def use_locks(call: GeneratedClient) -> None:
    token = call("put_locks_name", "door", body={"owner": "me", "ttl": "1h"}).token
    assert call("put_locks_name", "door", body={"token": token}).token == token
    assert call("put_locks_name", "door", body={"owner": "you"}, fails=409).holder.owner == "me"
    assert call("get_locks_name", "door").owner == call("get_locks").locks[0].owner == "me"
    call("delete_locks_name", "door", token=token)
    call("put_locks_name", "door", body={"owner": "you"})
    call("post_locks_name_break", "door")


def change_config(call: GeneratedClient) -> None:
    assert call("get_config").generation
    assert call("get_plugins").plugins[0].name == "headers"
    for dry_run in (True, False):
        call("post_config_reload", dry_run=dry_run)
        call("post_config_reload", dry_run=dry_run, reapply=True)
    assert call("post_rollouts", body={"config": "[route.x]\nupstream = 1"}, fails=422).errors
    config = call.instance.config
    first = call("post_rollouts", body={"config": config, "confirm_timeout": "1h"})
    assert call("post_rollouts_id_confirm", str(first.id)).active == first.id
    second = call(
        "post_rollouts", body={"config": f"{config}\n[upstream.unused]\nbackends = ['127.0.0.1:4']"}
    )
    assert call("get_rollouts_id", str(second.id)).votes["b"].vote == "yes"
    assert call("post_rollouts_id_rollback", str(second.id)).active == first.id
    call("post_rollouts_id_detach", str(first.id))
    assert len(call("get_rollouts").rollouts) >= 2
    call("delete_upstreams_upstream", "unused", force=True)


def read_status(call: GeneratedClient) -> None:
    assert call("get_livez").live
    assert call("get_readyz").ready
    assert "lb_requests_total" in call("get_metrics")
    assert "<html" in call("get_dashboard")
    assert call("get_openapi_json").to_dict() == DOCUMENT
    assert call("get_overview").upstreams[0].backends[0].usable
    assert call("get_overview", view="cluster").members["b"].ready
    assert call("get_traffic").columns
    assert any(each.undo for each in call("get_changes", since=1.5).changes)
    assert call("get_overview_sites").routes == []
    assert call("post_login_links").code
    assert call("post_session", body={"token": call.instance.token}).key
    assert call("get_session").role == "admin"
    assert call("delete_session").closed


def check_events(instance: Instance, first: int, last: int) -> None:
    """Validate the events from revision `first` to revision `last`."""
    schema = OPERATIONS["get_events"]["responses"]["200"]["content"]["text/event-stream"]["x-itemSchema"]
    with closing(HTTPConnection("127.0.0.1", instance.admin_port, timeout=WAIT_TIMEOUT_S)) as connection:
        connection.request("GET", f"/v1/events?from={first}", headers=instance.credentials)
        with connection.getresponse() as stream:
            events = (json.loads(line[5:]) for line in stream if re.match(rb'data: .*"kind"', line))
            for _ in range(first, last + 1):
                validate(next(events), schema)


def shrink_cluster(call: GeneratedClient, cluster: Cluster) -> None:
    assert call("post_cluster_transfer_leader", body={"to": "b"}).leader == "b"
    until(lambda: call("get_cluster").leader == "b", "the new leader")
    call("delete_cluster_members_name", "c")
    cluster["c"].end()
    cluster["b"].end()
    until(lambda: not call("get_cluster").quorum, "the loss of the quorum")
    assert call("post_cluster_recover", body={"lost": ["b"]}).cluster
    until(lambda: call("get_cluster").quorum, "a quorum")
    call("post_cluster_restore", body=call("get_cluster_backup").to_dict())
    call("get_certificates_backup", fails=403)  # Private keys do not travel over TCP.
    call("post_certificates_restore", body={"files": {}}, fails=403)
    call("post_cluster_replace_cookie_secret", fails=409)  # The config has no oidc plugin.
    call("post_notify_test", fails=409)  # The config has no webhook.
    call("post_cluster_bump_revision")
    assert call("get_confirmation").revision
    call("post_store_migrate", body={"to": ""})


def upgrade_and_stop(call: GeneratedClient) -> None:
    assert call("post_upgrade").upgrading
    call.instance.wait_upgraded()
    until(lambda: call("get_cluster").leader, "a leader")
    # The generated client reads a whole response, so the event stream must end: the stop ends it.
    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        stack.callback(call.instance.end)  # After a failure, the pool would wait for the stream forever.
        watcher = GeneratedClient(call.instance)
        events = pool.submit(watcher, "get_events")
        until(lambda: watcher.responded, "the event stream")
        assert call("post_stop", body={"drain_timeout": "1s"}).stopping
        assert "event: closed" in events.result(WAIT_TIMEOUT_S)
    call.succeeded |= watcher.succeeded


@pytest.mark.heavy
@pytest.mark.usefixtures("generated")
def test_generated_client_calls_every_operation(cluster: Cluster) -> None:
    call = GeneratedClient(cluster["a"])

    form_cluster(call, cluster)
    first = call("get_cluster").revision + 1
    for step in (change_backends, change_traffic, use_locks, change_config, read_status, switch_and_deploy):
        step(call)
    check_events(call.instance, first, call("get_cluster").revision)
    shrink_cluster(call, cluster)
    upgrade_and_stop(call)

    refused = {"get_certificates_backup", "post_certificates_restore", "post_cluster_replace_cookie_secret"}
    refused.add("post_notify_test")
    assert call.succeeded == set(OPERATIONS) - refused


def test_every_operation_has_a_tag_and_declares_its_response() -> None:
    for name, operation in OPERATIONS.items():
        assert operation["tags"], name
        for response in operation["responses"].values():
            [(media, content)] = response["content"].items()
            if media.endswith("json"):
                for schema in content["schema"].get("anyOf", [content["schema"]]):
                    assert STRICT_SCHEMAS[schema["$ref"].rpartition("/")[2]]["properties"], name


def test_the_daemon_and_the_cli_start_without_loading_the_response_types() -> None:
    code = "import sys, lb.control.controller, lb.admin.server, lb.cli.observe.status; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout

    assert "lb.admin.server" in loaded
    assert "lb.admin.endpoints.openapi" not in loaded
    # Every write checks its body, so only the types of responses can wait.
    assert set(re.findall(r"lb\.admin\.api_types\.(\w+)", loaded)) == {
        "body_check",
        "json_schema",
        "problem_details",
        "request_bodies",
    }
