"""A worker's child upstreams, one for each host name that has its own backends."""

from time import monotonic

from lb.model import AccessLog, Endpoint, Health, RuntimeHostConfig, RuntimeSite, Upstream, WorkerConfig
from lb.proxy.serving.live_config import SERIES_GC_INTERVAL_S
from proxy.test_prepared_upstreams import live_config

CONFIG = WorkerConfig(
    "n",
    "lb-0",
    (),
    (),
    (Upstream("apps", checked=True),),
    access_log=AccessLog(output="off"),
    runtime_hosts=RuntimeHostConfig((RuntimeSite("apps", ("*",), upstream="apps"),)),
)
ENDPOINTS = tuple(Endpoint(f"b{n}", "10.0.0.1:80", serves=f"n{n}.example.org") for n in range(3))


async def test_change_to_one_name_leaves_the_other_balancers_alone() -> None:
    with live_config() as config:
        config.install(CONFIG, {"apps": ENDPOINTS}, {})
        children = config.upstreams["apps"].children
        before = {host: child.balancer for host, child in children.items()}

        config.install(None, None, {"apps": {ENDPOINTS[0].id: Health.UNHEALTHY}})

        assert children["n0.example.org"].balancer is not before["n0.example.org"]
        assert children["n1.example.org"].balancer is before["n1.example.org"]
        assert [child.panicking for child in children.values()] == [True, False, False]
        assert config.upstreams["apps"].usable_backend_keys() == ()


async def test_unused_children_are_removed() -> None:
    with live_config() as config:
        config.install(CONFIG, {"apps": ENDPOINTS}, {})
        config.install(None, {"apps": ENDPOINTS[:1]}, None)
        busy = config.upstream_for("apps", "n1.example.org.")
        assert busy is not None
        busy.active += 1
        config.upstream_for("apps", "vacant.example.org")

        config.on_tick(monotonic() + SERIES_GC_INTERVAL_S)

        assert set(config.upstreams) == {"apps", "apps/n0.example.org", "apps/n1.example.org"}
