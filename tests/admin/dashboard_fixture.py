"""Fixed sample responses of the admin API, for reproducible dashboard screenshots."""

import math
import time
from datetime import UTC, datetime
from typing import Any

from lb.admin.stats.traffic_rates import COLUMNS, POINT_INTERVAL_S, POINTS_MAX
from lb.alarms.active import ActiveAlarm, Finding
from lb.alarms.problem_list import list_problems
from lb.cluster.log.status import ClusterStatus, MemberStatus
from lb.support.json_types import JsonDict

NOW = time.time()


def rates(total: float, share_of_errors: float = 0.002) -> JsonDict:
    """Split a request rate across status classes."""
    return {
        "2xx": round(total * (0.93 - share_of_errors), 1),
        "3xx": round(total * 0.04, 1),
        "4xx": round(total * 0.03, 1),
        "5xx": round(total * share_of_errors, 1),
    }


TRAFFIC: JsonDict = {  # The traffic of the responding instance.
    **rates(1062.9),
    "p50_ms": 6.2,
    "p99_ms": 52.0,
    "http2": 870.2,
    "http3": 106.3,
    "connections": 2214,
    "bytes_in": 640_000,
    "bytes_out": 22_300_000,
    "queue": 0,
}


def history() -> JsonDict:
    """An hour with a traffic peak, and a failure in its last third."""
    points = []
    for i in range(POINTS_MAX):
        swell = 890 + 190 * math.sin((i - 270) / 57) + 30 * math.sin(i / 9.3) + 14 * math.sin(i * 2.1)
        failing = 0.09 * math.exp(-(((i - 265) / 9) ** 2))
        slow = 1 + 14 * failing + 0.12 * math.sin(i / 7)
        point = {
            "at": NOW - (POINTS_MAX - i) * POINT_INTERVAL_S,
            **rates(swell, 0.002 + failing),
            "p50_ms": 6.1 * slow,
            "p99_ms": 48 * slow * slow,
            "connections": 1900 + swell / 3,
            "bytes_in": swell * 600,
            "bytes_out": swell * 21_000,
            "queue": 0,
        }
        points.append([point[column] for column in COLUMNS])
    return {
        "interval_s": POINT_INTERVAL_S,
        "columns": COLUMNS,
        "points": points,
        "missing_until": {},
        "unresponsive": [],
    }


def backend(key: str, address: str, requests_per_s: float, **more: Any) -> JsonDict:
    """One backend, healthy unless `more` overrides that."""
    return {
        "key": key,
        "address": address,
        "weight": 1,
        "state": "active",
        "until": None,
        "temporary": [],
        "ends": {},
        "out_of_service": None,
        "backup": False,
        "source": "file",
        "ttl": None,
        "suspect": False,
        "revision": 31,
        "forced": None,
        "usable": True,
        "reason": "",
        "health": "healthy",
        "ejected": False,
        "replaced": False,
        "check": {"ok": True, "reason": "status 200"},
        "since": NOW - 86_000,
        "down_s": 0.0,
        "anomalies": {},
        "zones": None,
        "requests_per_s": requests_per_s,
        "failures_per_s": 0.0,
        "requests": round(requests_per_s * 86_000),
        "responses": {name: round(n) for name, n in rates(requests_per_s * 86_000, 0.0).items()},
        "errors": 3,
        "retries": 2,
        "ejections": 0,
        "in_flight": round(requests_per_s / 40),
        "p50_ms": 5.8,
        "p99_ms": 41.0,
        **more,
    }


def upstream(name: str, backends: list[JsonDict], **more: Any) -> JsonDict:
    """One upstream, with the totals of its backends."""
    total = sum(each["requests_per_s"] for each in backends) or 1
    weights = [each["weight"] * (each["state"] == "active" and not each["backup"]) for each in backends]
    for each, weight in zip(backends, weights, strict=True):
        share = {"actual": each["requests_per_s"] / total, "configured": weight / (sum(weights) or 1)}
        each.setdefault("share", share | {"cause": "", "reason": ""})
    return {
        "name": name,
        "revision": 31,
        "configured": True,
        "balance": "least_requests",
        "protocol": "http/1.1",
        "panic": False,
        "usable": sum(each["usable"] for each in backends),
        "total": len(backends),
        "matching": len(backends),
        **rates(sum(each["requests_per_s"] for each in backends)),
        "queue": 0,
        "active": sum(each["in_flight"] for each in backends),
        "errors": sum(each["errors"] for each in backends),
        "retries": sum(each["retries"] for each in backends),
        "ejections": sum(each["ejections"] for each in backends),
        "leaving": [],
        "zones": None,
        "backends": backends,
        **more,
    }


def upstreams() -> list[JsonDict]:
    """Three upstreams. Two have an unusable backend, for different reasons."""
    leaving = {"state": "draining", "until": NOW + 1500, "usable": False}
    leaving |= {"reason": "draining: new kernel", "in_flight": 3}
    refused = {
        "usable": False,
        "reason": "connection refused",
        "health": "unhealthy",
        "ejected": True,
        "check": {"ok": False, "reason": "connection refused"},
        "since": NOW - 190,
        "down_s": 41.0,
        "errors": 812,
        "failures_per_s": 0.4,
        "ejections": 2,
    }
    slower = {"source": "api", "anomalies": {"p50_ms": "responds in 46 ms (upstream median: 11 ms)"}}
    shop = [
        backend("shop-1", "10.0.0.11:8080", 212.4),
        backend("shop-2", "10.0.0.12:8080", 208.9),
        backend("shop-3", "10.0.0.13:8080", 415.2, weight=2),
        backend("shop-4", "10.0.0.14:8080", 0.0, **leaving),
    ]
    api = [
        backend("10.0.1.21:9000", "10.0.1.21:9000", 96.1, p50_ms=11.2, p99_ms=88.0),
        backend("10.0.1.22:9000", "10.0.1.22:9000", 0.0, **refused),
        backend("10.0.1.23:9000", "10.0.1.23:9000", 97.7, p50_ms=46.0, p99_ms=191.0, **slower),
    ]
    search = [
        backend("search-a", "10.0.2.31:7700", 31.0, weight=95),
        backend("search-b", "10.0.2.32:7700", 1.6, weight=5, source="api", ttl=15.0),
    ]
    return [
        upstream("shop", shop),
        upstream("api", api, balance="peak_ewma", protocol="h2", retries=318, ejections=2),
        upstream("search", search, balance="round_robin"),
    ]


def listener(name: str, address: str, connections: int, total: float) -> JsonDict:
    """One listener."""
    return {
        "name": name,
        "addresses": [address],
        "tls": name == "secure",
        "plugins": ["request_id"],
        "connections": connections,
        "connections_max": 10_000,
        "refused": 0,
        "limited": 17 if name == "secure" else 0,
        **rates(total),
        "http2": round(total * 0.8, 2) if name == "secure" else 0.0,
        "http3": round(total * 0.1, 2) if name == "secure" else 0.0,
        "bytes_in": round(total * 600),
        "bytes_out": round(total * 21_000),
    }


def route(name: str, total: float, p50_ms: float, p99_ms: float, *match: str, **more: Any) -> JsonDict:
    """One route, which leads to the upstream of the same name unless `more` overrides that."""
    plain = {
        "name": name,
        "site": None,
        "in_maintenance": False,
        "to": [name],
        "served_by": {},
        "match": match,
        "plugins": [],
        "split": None,
        "cache_hits_per_s": 0.0,
    }
    return {**plain, **rates(total), "p50_ms": p50_ms, "p99_ms": p99_ms, **more}


def cache() -> JsonDict:
    """A cache that one route uses."""
    results = {"hit": 18_100_000, "stale": 9_200, "collapsed": 31_000, "miss": 2_400_000, "pass": 51_000_000}
    shop = {"name": "shop", "results": results, "hit_ratio": 0.254, "hits_per_s": 212.6}
    return {"bytes": 41_300_000, "bytes_max": 64 << 20, "evicted": 1204, "routes": [shop]}


def certificate(days: int, *names: str) -> JsonDict:
    """One certificate that expires in the given number of days."""
    return {
        "used_by": ["listener.secure"],
        "cert": f"/etc/lb/{names[0]}.pem",
        "source": "file",
        "state": "expired" if days < 0 else "valid",
        "names": names,
        "expires": NOW + days * 86_400,
        "error": None,
        "problem": None,
    }


def site(name: str, hosts: list[str], requests_per_s: float, **more: Any) -> JsonDict:
    """One site, whose upstream has the same name."""
    return {
        "name": name,
        "hosts": hosts,
        "redirect_from": [],
        "runtime_hosts": [],
        "listeners": ["secure"],
        "tls": True,
        "certificates": [each for each in certificates() if hosts[0] in each["names"]],
        "uncovered": [],
        "routes": 1,
        "protection": [],
        "handler": "",
        "upstreams": [name],
        "served_by": {},
        "usable": 3,
        "total": 4,
        "in_maintenance": False,
        "problems": [],
        **rates(requests_per_s),
        "p50_ms": 5.9,
        "p99_ms": 44.0,
        **more,
    }


def sites() -> JsonDict:
    """The shop, its API and its documentation."""
    shop = {"redirect_from": ["www.shop.example"], "routes": 3, "upstreams": ["shop", "search"]}
    shop |= {"usable": 5, "total": 6, "protection": ["oidc on /admin/", "deny /.git/"]}
    api = {"usable": 2, "total": 3, "p99_ms": 92.0, "protection": ["jwt except on /status", "rate_limit"]}
    docs = {"upstreams": [], "usable": 0, "total": 0, "handler": "files in /srv/docs", "p99_ms": 1.2}
    rows = [
        site("api", ["api.shop.example"], 193.8, routes=2, **api),
        site("docs", ["docs.shop.example"], 12.1, **docs),
        site("shop", ["shop.example"], 857.0, **shop),
    ]
    return {"sites": rows, "matching": len(rows), "total": len(rows), "routes": [], "upstreams": []}


def certificates() -> list[JsonDict]:
    """The certificates of the sites."""
    return [
        certificate(12, "api.shop.example") | {"state": "expiring"},
        certificate(48, "docs.shop.example") | {"source": "acme"},
        certificate(71, "shop.example", "www.shop.example"),
    ]


def standing() -> JsonDict:
    """The fields that /v1/status also returns."""
    return {
        "name": "lb-1",
        "version": "1.0.0",
        "pid": 812,
        "uptime_s": 1_086_000,
        "ready": True,
        "not_ready_reason": None,
        "stopping": False,
        "build": "0",
        "upgrade": None,
        "config": {
            "generation": 14,
            "error": None,
            "on_disk": "same",
            "source": "/etc/lb/lb.toml",
            "files": ["/etc/lb/lb.toml"],
            "reloaded_at": NOW - 7200,
        },
        "workers": [
            {"slot": slot, "pid": 820 + slot, "up": True, "snapshot": 207, "restarts": 0} for slot in range(4)
        ],
        "forced": [],
        "maintenance": [],
        "out_of_service": [],
        "certificates": certificates(),
    }


def overview() -> JsonDict:
    """The overview of a sample shop."""
    canary = {"shares": {"api": "90%", "search": "10%"}, "by": "request", "source": "api"}
    api = {"to": ["api", "search"], "split": canary, "plugins": ["jwt", "rate_limit"]}
    return {
        **standing(),
        "cluster": group(),
        "revision": 31,
        "coverage": {"instances": ["lb-1", "lb-2", "lb-3"], "unresponsive": {}, "window_s": 34.0},
        "deploys": [],
        "traffic": {
            **TRAFFIC,
            "recent_requests": 50_000,
            "recent_errors": 100,
            "failures": "",
            "slowdowns": [],
            "problem_backends": [],
        },
        "problems": [],
        "usage": [],
        "listeners": [
            listener("web", "0.0.0.0:80", 31, 12.1),
            listener("secure", "0.0.0.0:443", 2183, 1050.8),
        ],
        "routes": [
            route(
                "shop", 836.5, 5.9, 44.0, "host shop.example", cache_hits_per_s=212.6, plugins=["compress"]
            ),
            route("api", 193.8, 11.1, 92.0, "host api.shop.example", "path /v1/", **api),
            route("search", 32.6, 8.4, 61.0, "path /search", "query q = *"),
            route("to-https", 12.1, 0.1, 0.2, "listener web", to=[], plugins=["redirect"]),
        ],
        "cache": cache(),
        "upstreams": upstreams(),
    }


def member(name: str, **more: Any) -> JsonDict:
    """One cluster member."""
    return {
        "name": name,
        "address": f"10.0.9.{name[-1]}:9901",
        "role": "voter",
        "id": int(name[-1]),
        "match": 4410,
        "lag": 0,
        "last_contact_ms": 48,
        "version": "1.0.0",
        "config_hash": "4f1c0a9be271",
        "live": True,
        **more,
    }


def group() -> JsonDict:
    """A healthy cluster of three members."""
    return {
        "id": "7f00aa11",
        "role": "follower",
        "leader": "lb-2",
        "term": 3,
        "revision": 31,
        "commit": 4410,
        "applied": 4410,
        "quorum": True,
        "failure_tolerance": 1,
        "state": "ok",
        "detail": "",
        "age_s": 0.0,
        "waiting_for": [],
        "members": [member("lb-1"), member("lb-2"), member("lb-3", last_contact_ms=51)],
    }


def instances() -> JsonDict:
    """Each instance's own status."""
    fields = {
        "ready": True,
        "not_ready_reason": None,
        "started": NOW - 1_086_000,
        "generation": 14,
        "workers": 4,
        "usable": 7,
        "backends": 9,
        "unusable": {"shop/shop-4": "draining", "api/10.0.1.22:9000": "unhealthy"},
        **TRAFFIC,
    }
    other = {"unusable": {"shop/shop-4": "draining"}, "usable": 8}
    return {
        "members": {
            "lb-1": fields,
            "lb-2": {**fields, **rates(1041.2), "connections": 2101, "p99_ms": 50.0},
            "lb-3": {**fields, **rates(987.5), **other, "connections": 2008, "p99_ms": 55.0},
        }
    }


def exchange(seconds_ago: float, path: str, status: int, end: str, **more: Any) -> JsonDict:
    """One request, as recorded in the access log."""
    at = datetime.fromtimestamp(NOW - seconds_ago, UTC)
    return {
        "ts": at.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "id": f"9f3c21aa5d0e7b81c400{int(seconds_ago * 7919):012x}",
        "instance": "lb-1",
        "worker": 2,
        "listener": "secure",
        "client": "203.0.113.9",
        "method": "GET",
        "scheme": "https",
        "host": "api.shop.example",
        "path": path,
        "query": "",
        "proto": "HTTP/1.1",
        "status": status,
        "duration_ms": 31.4,
        "connect_ms": None,
        "first_byte_ms": None,
        "bytes_in": 0,
        "bytes_out": 214,
        "route": "api",
        "upstream": "api",
        "backend": "10.0.1.22:9000",
        "tries": [{"backend": "10.0.1.22:9000", "duration_ms": 30.2, "outcome": end}],
        "reused": False,
        "outcome": end,
        **({"failed": True} if status >= 500 else {}),
        **more,
    }


def problems(*own: tuple[str, str, str], elsewhere=None, traffic=()) -> list[Any]:
    """The list for the alarms of lb-1, each as (name, subject, text), those of lb-2 and the traffic's."""
    alarms = [ActiveAlarm(Finding(*each), NOW, 0.0) for each in own]
    cluster = ClusterStatus(
        *("id", "leader", "lb-1", 1, 1, 1, 1, True, "ok"),
        members=(MemberStatus("lb-2", "", "voter", 2),),
        alarm_subjects={"lb-2": elsewhere or {}},
    )
    return list_problems("lb-1", alarms, [Finding(*each) for each in traffic], cluster)["problems"]


def exchanges() -> JsonDict:
    """Some failed requests."""
    slow = {"tries": [{"backend": "10.0.1.23:9000", "duration_ms": 30_001.0, "outcome": "backend_timeout"}]}
    return {
        "requests": [
            exchange(4, "/v1/carts/8812", 502, "backend_reset", method="POST", proto="HTTP/2"),
            exchange(71, "/v1/report", 504, "backend_timeout", ms=30_001.2, **slow),
            exchange(190, "/v1/carts/77", 502, "backend_refused"),
        ],
        "paths": [],
        "matched": {},
        "refused": [],
        "unreachable": [],
        "warnings": [],
    }


def changes() -> list[JsonDict]:
    """A reload, after a backend was drained."""
    by = {"token": "ops", "member": "lb-1", "source": "api", "note": "new kernel"}
    path = "/v1/upstreams/shop/backends/shop-4"
    drained = {
        "at": NOW - 900,
        "kind": "patch-backend",
        "text": "shop: shop-4 now has state draining",
        "by": by,
        "revision": 31,
        "undo": ["PATCH", path, {"state": "active"}],
    }
    reload = {"kind": "reload", "text": "reloaded: route.api removed", "revision": None}
    undo = ["POST", "/v1/config/reload?undo=true", None]
    return [drained, drained | reload | {"at": NOW - 300, "undo": undo}]


ANSWERS: dict[str, Any] = {
    "/v1/requests": exchanges(),
    "/v1/session": {"name": "ops", "role": "admin", "ttl": None},
    "/v1/overview": overview(),
    "/v1/overview/sites": sites(),
    "/v1/hosts": {"hosts": [], "total": 0, "next": None, "sites": []},
    "/v1/traffic": history(),
    "/v1/changes": {"changes": changes()},
    "/v1/clients": {
        "clients": [
            {
                "client": name,
                "requests_per_s": 40.0,
                "failures_per_s": 0.2,
                "connections": held,
                "blocked": None,
                "locked_out": None,
            }
            for name, held in (("203.0.113.7", 9_800), ("2001:db8:7::/64", 3))
        ],
        "unreachable": [],
    },
    "/v1/locks": {
        "revision": 31,
        "locks": [
            {
                "name": "backup",
                "owner": "backup on db1",
                "ttl": 30.0,
                "by": {"token": "cron"},
                "token": 29,
                "since": NOW - 340,
                "waiting": [],
            }
        ],
    },
    "/v1/rollouts": {"active": None, "voting": None, "members": {}, "rollouts": []},
}

DETAILS: JsonDict = {  # Used for every backend.
    "address": "10.0.0.13:8080",
    "source": "file",
    "labels": {"rack": "7"},
    "changed": {
        "by": {"token": "ops", "member": "", "source": "api", "note": "twice the cores"},
        "at": NOW - 90_000,
    },
    "last_check": {"reason": "status 200", "duration_ms": 1.2, "at": NOW - 2},
    "members": {
        "lb-1": {"health": "healthy", "usable": True, "in_flight": 3},
        "lb-2": {"health": "healthy", "usable": True, "in_flight": 4},
    },
}
