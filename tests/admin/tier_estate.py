"""An admin API whose upstreams form a chain of `failover`."""

from typing import Any

from admin.test_sites import configure
from harness.admin_api import AdminHarness, AdminResponse
from lb.balance.outlier import Ejection
from lb.model import Health

MAIN, STANDBY = "10.0.0.1:80", "10.0.0.2:80"
CHECK = 'health = { path = "/healthz" }'


def set_up_tiers(
    admin_api: AdminHarness,
    *,
    main: str = CHECK,
    standby: str = CHECK,
    address: str = STANDBY,
    more: str = "",
) -> None:
    """Let the listener's upstream `main` fail over to `standby`. Each has one healthy backend."""
    configure(
        admin_api,
        '[listener.web]\naddress = "127.0.0.1:8080"\nupstream = "main"\n'
        f'[upstream.main]\nbackends = "{MAIN}"\nfailover = "standby"\n{main}\n'
        f'[upstream.standby]\nbackends = "{address}"\n{standby}\n{more}',
    )
    admin_api.run(admin_api.instance.apply_file())
    admin_api.set_health("main", MAIN, Health.HEALTHY)
    admin_api.set_health("standby", address, Health.HEALTHY)


def close_loop(admin_api: AdminHarness) -> None:
    """Let `standby` fail over to `main`."""
    config = admin_api.instance.config
    standby = config.upstream["standby"].model_copy(update={"failover": "main"})
    admin_api.instance.config = config.model_copy(
        update={"upstream": {**config.upstream, "standby": standby}}
    )


def eject(admin_api: AdminHarness, upstream: str, address: str) -> None:
    admin_api.instance.ejections[upstream] = {
        address: Ejection(cause="status", count=1, since=0.0, until=1e12, slot=0)
    }


def drain(admin_api: AdminHarness, upstream: str, query: str = "", **headers: Any) -> AdminResponse:
    """Drain the only backend of an upstream."""
    [key] = admin_api.instance.store.registry.upstreams[upstream].backends
    path = f"/v1/upstreams/{upstream}/backends/{key}{query}"
    return admin_api.ask("PATCH", path, {"state": "draining"}, **headers)
