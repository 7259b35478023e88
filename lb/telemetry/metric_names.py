"""
The table of all metrics, with their names, types, labels and help texts.

Only metrics in this table can be recorded, and a metric is not exported until it has a series.
Units are base units (seconds, bytes). The configuration bounds label cardinality: values are names
of routes, upstreams and backends, never a path or a client.
"""

# Not compiled: it is a table.

from enum import StrEnum
from typing import NamedTuple


class MetricType(StrEnum):
    """The Prometheus metric type, which determines how values are stored and summed."""

    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


class MetricFamily(NamedTuple):
    """
    A metric family.

    `scale` converts the integer in shared memory to the exported unit. For example, durations are
    stored in microseconds and exported in seconds.
    """

    kind: MetricType
    labels: tuple[str, ...]
    help: str
    scale: float = 1.0


MICRO = 1e-6

TCP_METHOD = "TCP"  # Takes the place of the method for a relayed connection.
# The methods of RFC 9110, plus PATCH. Others share one label, since clients can invent any.
METHODS: dict[bytes, str] = {
    name.encode(): name
    for name in ("GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH", TCP_METHOD)
}
OTHER_METHOD = "other"


def method_label(method: bytes) -> str:
    """Return the value for the `method` label, which is `other` for a non-standard method."""
    return METHODS.get(method, OTHER_METHOD)


def _counter(labels: str, help_text: str) -> MetricFamily:
    return MetricFamily(MetricType.COUNTER, tuple(labels.split()), help_text)


def _gauge(labels: str, help_text: str, scale: float = 1.0) -> MetricFamily:
    return MetricFamily(MetricType.GAUGE, tuple(labels.split()), help_text, scale)


def _histogram(labels: str, help_text: str) -> MetricFamily:
    return MetricFamily(MetricType.HISTOGRAM, tuple(labels.split()), help_text, MICRO)


BACKEND = "upstream backend"

FAMILIES: dict[str, MetricFamily] = {
    # Requests, as clients see them.
    "lb_requests_total": _counter(
        "listener route upstream method code",
        "Completed client requests, by HTTP status code. A relayed TCP connection counts as one request "
        "when it ends, with the method `TCP`.",
    ),
    "lb_failures_total": _counter(
        f"{BACKEND} method code outcome",
        "Requests that got a 5xx or an aborted response, or whose client gave up after waiting about a second"
        " or more for a backend, or until its deadline (499). A gRPC status counts as its HTTP equivalent,"
        " and `DEADLINE_EXCEEDED` as 504, unless a stream has sent messages until its deadline. The"
        " `backend` and `outcome` labels describe the last attempt. The outcome `ok` means that the backend"
        " itself returned the 5xx or, with 499, that it responded after the client had left.",
    ),
    "lb_request_duration_seconds": _histogram(
        "route upstream",
        "Time from the first byte of a request to the last byte of its response. For a WebSocket or an event"
        " stream, only the time until the response headers is measured. TCP connections are not included.",
    ),
    "lb_request_bytes_total": _counter(
        "listener route", "Request body bytes and TCP data received from clients."
    ),
    "lb_response_bytes_total": _counter("listener route", "Response bytes and TCP data sent to clients."),
    # Backends.
    "lb_backend_requests_total": _counter(
        f"{BACKEND} code",
        "Responses received from a backend, by status class (such as 2xx). gRPC statuses are mapped to these"
        " classes. If a request is retried, each attempt is counted. An established TCP connection counts as"
        " 2xx. A WebSocket or event stream is counted when it opens.",
    ),
    "lb_backend_first_byte_seconds": _histogram(
        BACKEND,
        "Time from sending a request to the first byte of the backend's response. Time spent waiting for the"
        " client's request body is excluded. For a TCP connection, this is the time to connect.",
    ),
    "lb_backend_connect_seconds": _histogram("upstream", "Time to open a connection to a backend."),
    "lb_backend_up": _gauge(BACKEND, "1 if this instance sends new requests to the backend, otherwise 0."),
    "lb_backend_state": _gauge(
        f"{BACKEND} state", "1 for the backend's current `state`: active, draining or disabled."
    ),
    "lb_backend_health": _gauge(
        f"{BACKEND} health",
        "1 for the backend's current `health` on this instance: healthy, unhealthy, checking or unchecked.",
    ),
    "lb_backend_ejected": _gauge(
        BACKEND, "1 while the backend is ejected by passive health checks (outlier detection)."
    ),
    "lb_backend_share_ratio": _gauge(
        BACKEND,
        "The backend's fraction of its upstream's requests in about the last 30 seconds. It is absent if the"
        " upstream had none.",
    ),
    "lb_backend_configured_share_ratio": _gauge(
        BACKEND, "The value of `lb_backend_share_ratio` that the backend's weight alone would give."
    ),
    "lb_backend_share_differs": _gauge(
        f"{BACKEND} reason",
        "1 while the two shares differ clearly. The `reason` is unusable, backup, deploy, ejected, failing,"
        " hung, slow, changed, busy, affinity or others.",
    ),
    "lb_backend_forced": _gauge(
        f"{BACKEND} to", "1 while an operator forces the backend up or down on this instance."
    ),
    "lb_backend_weight": _gauge(BACKEND, "The backend's weight, as set in the config or at runtime."),
    "lb_backend_requests_in_flight": _gauge(
        BACKEND, "Requests in flight to the backend, including relayed TCP connections."
    ),
    "lb_backend_connections": _gauge(
        f"{BACKEND} state", "Open connections to the backend, by state: idle or busy."
    ),
    "lb_backend_errors_total": _counter(
        f"{BACKEND} kind",
        "Failed attempts attributed to the backend, by kind: connect, reset, timeout, protocol, "
        "tls, unprocessed, empty (the backend closed a TCP connection within 1 s, without sending anything), "
        "or abandoned (the client disconnected after waiting 3 s or more for a "
        "response).",
    ),
    "lb_retries_total": _counter(
        f"{BACKEND} reason",
        "Retried attempts. The labels give the backend on which the attempt failed, and the reason.",
    ),
    "lb_ejections_total": _counter(
        f"{BACKEND} reason", "Ejections by passive health checks (outlier detection), by reason."
    ),
    "lb_health_checks_total": _counter(f"{BACKEND} result", "Active health checks, by result: ok or failed."),
    "lb_health_check_seconds": _gauge(BACKEND, "Duration of the last active health check.", MICRO),
    "lb_zone_requests_total": _counter(
        "upstream zone locality",
        "Requests and TCP connections sent to backends, including retries, if this instance is in one of the"
        " `[zones]`. The `zone` is that of the backend, and is empty if it has none. The `locality` is local"
        " for this instance's own zone, and otherwise remote.",
    ),
    "lb_upstream_panic": _gauge(
        "upstream",
        "1 while the upstream is in panic mode: so few backends are healthy that health is ignored.",
    ),
    "lb_upstream_primary": _gauge(
        "upstream address",
        "1 while this instance sends connections to the upstream's primary, and 0 while it queues new"
        " connections instead. The `address` label is the primary's address, and is empty if there is no"
        " primary.",
    ),
    "lb_upstream_primary_switches_total": _counter(
        "upstream", "Times that the cluster has replaced the upstream's primary with another backend."
    ),
    # Static files.
    "lb_file_lookups_total": _counter(
        "source",
        "Lookups of static files, by their source: memory (the worker had the content or the open file),"
        " page_cache (the worker remembered the file's checks, and used the kernel's caches), or thread"
        " (a thread opened and checked the file, which costs most).",
    ),
    # The cache.
    "lb_cache_requests_total": _counter(
        "route result",
        "Requests on routes with caching, by result: hit, collapsed (shared another request's "
        "fetch), revalidated (the backend returned 304), stale, miss, or pass (bypassed the "
        "cache).",
    ),
    "lb_cache_background_fetches_total": _counter(
        "route result",
        "Backend requests that fill the cache while no client is waiting. The result `started` means a"
        " refresh of a stale response, or a full fetch after a range or conditional request. The result"
        " `continued` means that Accord kept fetching after the client disconnected.",
    ),
    "lb_cache_bytes": _gauge("", "Total size of cached responses in memory."),
    "lb_cache_disk_bytes": _gauge("", "Disk space that counts towards `cache.disk`."),
    "lb_cache_disk_failing": _gauge(
        "", "Workers that have been unable to use the cache's disk for 5 seconds."
    ),
    "lb_cache_evicted_total": _counter("", "Cached responses evicted to free space."),
    # Listeners.
    "lb_connections": _gauge("listener", "Open client connections."),
    "lb_connections_total": _counter("listener", "Client connections accepted."),
    "lb_connections_refused_total": _counter(
        "listener reason", "Client connections closed immediately after being accepted, by reason."
    ),
    "lb_connections_evicted_total": _counter(
        "listener",
        "Client connections closed to admit other clients when the listener was at its connection limit.",
    ),
    "lb_limit_rejections_total": _counter(
        "listener limit",
        "Requests and connections rejected by a limit, with the limit's config key in the `limit` label.",
    ),
    "lb_http2_streams_total": _counter("listener", "Requests received over HTTP/2."),
    "lb_http3_streams_total": _counter("listener", "Requests received over HTTP/3."),
    "lb_http2_resets_total": _counter(
        "listener reason", "HTTP/2 and HTTP/3 client streams that were reset, by error code."
    ),
    "lb_http2_goaways_total": _counter(
        "listener reason", "HTTP/2 and HTTP/3 client connections that Accord closed with GOAWAY, by reason."
    ),
    "lb_tls_handshakes_total": _counter(
        "listener result version", "TLS handshakes with clients, by result and TLS version."
    ),
    "lb_tls_cert_expiry_timestamp_seconds": _gauge(
        "listener names", "Expiry time of the certificate, as a Unix timestamp."
    ),
    "lb_tls_cert_lifetime_seconds": _gauge(
        "listener names", "Length of the certificate's whole validity period."
    ),
    "lb_tls_cert_error": _gauge(
        "listener names",
        "1 while a new certificate cannot be loaded or obtained. The previous one, if any, stays in use.",
    ),
    # Queue and plugins.
    "lb_queue_length": _gauge("upstream", "Requests waiting for a backend in the upstream's queue."),
    "lb_automatic_limit": _gauge(
        "upstream",
        "Concurrent requests that the automatic limit admits to all of the upstream's backends, or 0 if they"
        " are not overloaded.",
    ),
    "lb_failovers_total": _counter(
        "upstream failover",
        "Requests and TCP connections for `upstream` that went to a backend of its later tier `failover`.",
    ),
    "lb_failover_failures_total": _counter(
        "upstream failover method code outcome",
        "The part of `lb_failures_total` that failed in the later tier `failover`, or in its queue.",
    ),
    "lb_queue_rejections_total": _counter(
        "upstream", "Requests that were refused or displaced because the upstream's queue was full."
    ),
    "lb_rate_limited_total": _counter("route", "Requests rejected by a rate limit."),
    "lb_plugin_errors_total": _counter("plugin hook", "Plugin hook calls that raised an exception."),
    "lb_plugin_seconds": _histogram(
        "plugin hook", "Duration of plugin hook calls, sampled up to four times per second."
    ),
    "lb_plugin_events_total": _counter("plugin event", "Custom events counted by plugins."),
    "lb_plugin_disabled": _gauge(
        "plugin",
        "Greater than 0 while the plugin is disabled after repeated failures. Each worker adds 1 for each"
        " of the plugin's config entries that is disabled.",
    ),
    # The cluster.
    "lb_cluster_role": _gauge(
        "role",
        "1 for this member's current `role`: leader, follower, candidate, learner, forming, removed or"
        " damaged.",
    ),
    "lb_cluster_term": _gauge("", "This member's current election term."),
    "lb_cluster_commit_index": _gauge("", "Index of the last cluster log entry known to be committed."),
    "lb_cluster_applied_index": _gauge("", "Index of the last cluster log entry applied to the registry."),
    "lb_cluster_leader_changes_total": _counter("", "Leader changes seen by this member."),
    "lb_cluster_append_seconds": _gauge("", "Duration of the last write of cluster log entries to disk."),
    "lb_cluster_member_last_contact_seconds": _gauge("member", "Time since the last message from a member."),
    "lb_cluster_member_lag_entries": _gauge(
        "member", "Number of log entries by which a member lags behind the leader."
    ),
    "lb_cluster_quorum": _gauge("", "1 while the cluster has a quorum and can commit changes."),
    "lb_registry_age_seconds": _gauge(
        "", "Time since this instance's copy of the registry was last known to be up to date."
    ),
    # Configuration.
    "lb_config_reloads_total": _counter("result", "Config reloads, by result: ok or failed."),
    "lb_config_last_reload_success": _gauge("", "1 if the last config reload succeeded, otherwise 0."),
    "lb_config_last_reload_timestamp_seconds": _gauge(
        "", "Time at which the active config was loaded, as a Unix timestamp."
    ),
    "lb_config_generation": _gauge(
        "",
        "A number that increases each time the instance applies a config.",
    ),
    "lb_config_on_disk": _gauge(
        "state",
        "1 for the current `state` of the config file, compared with the active config: same, changed,"
        " invalid or unknown.",
    ),
    # The daemon itself.
    "lb_worker_up": _gauge("worker", "1 while the worker process is serving traffic."),
    "lb_worker_cpu_seconds_total": _counter("worker", "User and system CPU time used by the worker."),
    "lb_worker_memory_bytes": _gauge("worker", "Resident memory of the worker."),
    "lb_worker_open_fds": _gauge("worker", "File descriptors that the worker has open."),
    "lb_worker_open_fds_max": _gauge("worker", "The worker's limit on open file descriptors."),
    "lb_worker_shed_ratio": _gauge(
        "worker",
        "Fraction of new requests or connections that the worker rejects because it is overloaded (load"
        " shedding). If it rejects both requests and connections, the larger fraction is reported.",
        MICRO,
    ),
    "lb_worker_shed_total": _counter(
        "worker kind",
        "Requests and connection attempts that the worker rejected because it was overloaded. `kind` is "
        "`request` or `connection`.",
    ),
    "lb_worker_heavy_clients": _gauge(
        "worker",
        "Clients that the worker serves last, because they cause most of a lasting overload. `lb status` "
        "names the heaviest.",
    ),
    "lb_worker_accept_paused": _gauge(
        "worker", "Number of listening sockets on which the worker has paused accepting connections."
    ),
    "lb_worker_loop_lag_seconds": _gauge(
        "worker", "Most recently measured delay of the worker's event loop.", MICRO
    ),
    "lb_worker_restarts_total": _counter("worker", "Restarts of the worker process."),
    "lb_access_log_dropped_total": _counter(
        "worker", "Access log lines dropped because the log could not be written."
    ),
    "lb_access_log_stale": _gauge(
        "worker", "1 while the access log cannot be reopened after rotation, so lines go to the rotated file."
    ),
    "lb_untrusted_forwarded_total": _counter(
        "listener proto",
        "Plain HTTP requests from clients outside `trusted_proxies`, sampled once per second in each worker."
        " The `proto` label is `https` if the request had `X-Forwarded-Proto: https`, which suggests a proxy"
        " that is missing from `trusted_proxies`. Otherwise, the label is `none`.",
    ),
    "lb_unknown_client_requests_total": _counter(
        "listener",
        "Requests from trusted proxies that reported an invalid address, or lacked the `client_ip_header`.",
    ),
    "lb_route_info": _gauge(
        "route site", "Always 1, for each route of a site. Join on the route label to group a metric by site."
    ),
    "lb_site_maintenance": _gauge("site", "1 while the site is in maintenance mode."),
    "lb_deploy_stage": _gauge("upstream stage", "1 for the current `stage` of the upstream's latest deploy."),
    "lb_deploy_clients_ratio": _gauge(
        "upstream", "Share of the clients that the upstream's latest deploy sends to the new version."
    ),
    "lb_runtime_hosts": _gauge("site state", "Host names that were added at runtime, by state."),
    "lb_runtime_hosts_failing_renewal": _gauge(
        "", "Runtime host names whose certificate is still valid, but whose last renewal failed."
    ),
    "lb_alarm_start_timestamp_seconds": _gauge(
        "alarm severity subject", "Start time of each active alarm, for at most 50 subjects of each name."
    ),
    "lb_alarm": _gauge(
        "alarm", "1 while the alarm is active. `lb status` describes the problem and how to fix it."
    ),
    "lb_limiter_used_ratio": _gauge(
        "limiter", "The fraction of one of the controller's shared resources that is in use."
    ),
    "lb_limiter_held_back": _gauge(
        "limiter owner", "1 for a token, upstream or member that needs more than its share of a resource."
    ),
    "lb_metrics_dropped_total": _counter(
        "", "Metric updates dropped because the shared memory for metrics has no room for another series."
    ),
    "lb_build_info": _gauge("version python", "Always 1. The labels give the Accord and Python versions."),
}
