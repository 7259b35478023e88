# Prometheus alerting rules for Accord. Scrape each instance with the job name "lb", and list this
# file in rule_files. The `do` annotation suggests what to do. See docs/guides/monitoring.md.
groups:
  - name: accord
    rules:
      - alert: LbDown
        expr: up{job="lb"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          do: "Run `systemctl status lb` on that machine and check the daemon log."
      - alert: LbUpstreamEmpty
        expr: sum by (instance, upstream) (lb_backend_up) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.upstream }} has no usable backend on {{ $labels.instance }}"
          do: "Run `lb backend list {{ $labels.upstream }}` to see why each backend is unavailable."
      - alert: LbUpstreamPanic
        expr: lb_upstream_panic == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.upstream }} is in panic mode: so few backends are healthy that health is ignored"
          do: "Run `lb backend list {{ $labels.upstream }}` to see why each backend is unavailable."
      - alert: LbUpstreamDown
        # The backends count as usable, so the two rules above do not fire.
        expr: |
          label_replace(lb_alarm_start_timestamp_seconds{alarm="upstream-down"}, "upstream", "$1", "subject", "(.*)")
            unless on (instance, upstream) lb_upstream_panic == 1
            unless on (instance, upstream) sum by (instance, upstream) (lb_backend_up) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.upstream }} is down on {{ $labels.instance }}"
          do: "Run `lb status` on that instance to see the cause."
      - alert: LbBackendOut
        expr: |
          lb_backend_up == 0
            and on (instance, upstream, backend) lb_backend_state{state="active"} == 1
            and on (instance, upstream, backend) lb_backend_weight > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.backend }} of {{ $labels.upstream }} has been unavailable for 5 minutes"
          do: "Run `lb backend list {{ $labels.upstream }}` to see why. If the downtime is planned, drain the backend."
      - alert: LbBackendFails
        expr: |
          (sum by (instance, upstream, backend) (rate(lb_backend_errors_total[5m]))
            + sum by (instance, upstream, backend) (rate(lb_backend_requests_total{code="5xx"}[5m])))
            / (sum by (instance, upstream, backend) (rate(lb_backend_errors_total[5m]))
              + sum by (instance, upstream, backend) (rate(lb_backend_requests_total[5m]))) > 0.2
            and sum by (instance, upstream, backend) (rate(lb_backend_requests_total[5m])
              or rate(lb_backend_errors_total[5m])) > 0.05
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.backend }} of {{ $labels.upstream }} fails {{ $value | humanizePercentage }} of its requests"
          do: "Run `lb status` for details. To stop its traffic, run `lb backend drain {{ $labels.upstream }} {{ $labels.backend }}`."
      - alert: LbErrors
        expr: |
          sum by (instance, upstream) (rate(lb_failures_total{code=~"5.."}[5m]))
            / sum by (instance, upstream) (rate(lb_requests_total[5m])) > 0.05
            and sum by (instance, upstream) (increase(lb_failures_total{code=~"5.."}[5m])) > 10
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests to {{ $labels.upstream }} fail"
          do: "Run `lb status` to find the failing backends. The dashboard lists recent failed requests, and `lb explain ID` explains one."
      - alert: LbSlow
        expr: |
          histogram_quantile(0.99,
            sum by (instance, upstream, le) (rate(lb_request_duration_seconds_bucket[5m]))) > 3
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 latency of {{ $labels.upstream }} is above 3 s"
          do: "Run `lb status` to find backends that are slower than the others."
      - alert: LbQueue
        expr: avg_over_time(lb_queue_length[2m]) > 10
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Requests are queued for a backend of {{ $labels.upstream }}"
          do: "Run `lb status`. If the backends are healthy, check what they depend on, and add more."
      - alert: LbShedding
        expr: lb_worker_shed_ratio > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Worker {{ $labels.worker }} of {{ $labels.instance }} is overloaded and is rejecting requests"
          do: "Add workers or instances. Each worker can use only one CPU core."
      - alert: LbWorkerRestarts
        expr: increase(lb_worker_restarts_total[15m]) > 2
        labels: { severity: warning }
        annotations:
          summary: "Worker {{ $labels.worker }} of {{ $labels.instance }} keeps restarting"
          do: "Check the daemon log for the cause. If the worker crashed, please report the bug."
      - alert: LbDescriptors
        expr: lb_worker_open_fds / lb_worker_open_fds_max > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Worker {{ $labels.worker }} of {{ $labels.instance }} has used over 80% of its file descriptor limit"
          do: "Raise LimitNOFILE in the systemd unit."
      - alert: LbCertificateEnds
        # Fires with a sixth of the lifetime left, at most 14 days, so that short-lived
        # certificates do not trigger it before their normal renewal.
        expr: |
          lb_tls_cert_expiry_timestamp_seconds - time()
            < clamp_max(lb_tls_cert_lifetime_seconds / 6, 14 * 86400)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The certificate for {{ $labels.names }} expires in {{ $value | humanizeDuration }}"
          do: "Replace the certificate file; Accord reloads it automatically. For an ACME certificate, check `lb status`."
      - alert: LbCertificateRefused
        expr: lb_tls_cert_error == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A new certificate for {{ $labels.names }} cannot be obtained or loaded"
          do: "Run `lb status` to see the error. The previous certificate, if any, stays in use."
      - alert: LbNoQuorum
        expr: lb_cluster_quorum == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no quorum: traffic is still served, but changes cannot be made"
          do: "Run `lb cluster status` on each member to find those that are unreachable."
      - alert: LbReloadFailed
        expr: lb_config_last_reload_success == 0 or lb_config_on_disk{state="invalid"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The config file of {{ $labels.instance }} is invalid or failed to reload"
          do: "Run `lb check` to list the errors with their line numbers."
      - alert: LbLogDropped
        expr: increase(lb_access_log_dropped_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is dropping access log lines"
          do: "Check whether the disk is full or the process that reads the log has stalled."
      - alert: LbClientsWait
        expr: lb_alarm{alarm="accept-paused"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "New connections to {{ $labels.instance }} are waiting: the file descriptor limit or limits.connections is reached"
          do: "Run `lb client list` to see which clients hold the connections, and `lb client block` to block one."
      - alert: LbClientErrors
        expr: lb_alarm{alarm="client-errors"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is returning far more 4xx responses than usual"
          do: "Run `lb events` to see whether a change removed a route. `lb reload --rollback` reverts the last reload."
      - alert: LbDiskFull
        expr: lb_alarm{alarm="disk-full"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk that holds instance.data_dir on {{ $labels.instance }} is full"
          do: "Free some disk space. Until then, a restart would lose recent changes."
      - alert: LbDiskSlow
        expr: lb_alarm{alarm="disk-slow"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Slow disk writes on {{ $labels.instance }} are delaying cluster changes"
          do: "Check the disk, or choose another leader with `lb cluster transfer-leader`."
      - alert: LbPluginDisabled
        expr: lb_alarm{alarm="plugin-disabled"} == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "A plugin on {{ $labels.instance }} is disabled because it failed too often"
          do: "Run `lb status` to identify the plugin, and check the daemon log for its errors."
      - alert: LbNoPrimary
        expr: lb_alarm{alarm="no-primary"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "An upstream on {{ $labels.instance }} has no primary, so it takes no connections"
          do: "Run `lb status` to identify the upstream, and check the roles of its database servers."
      - alert: LbPrimaryDisputed
        expr: lb_alarm{alarm=~"primary-disputed|two-primaries"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} sees a disagreement about an upstream's primary"
          do: "Run `lb status`. Two database servers may be taking writes."
      - alert: LbConfigsDiffer
        expr: lb_alarm{alarm="configs-differ"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} and another member have different configs"
          do: "Compare the CONFIG column of `lb cluster status`."
      - alert: LbLogStale
        expr: lb_alarm{alarm="log-stale"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reopen a log file after rotation"
          do: "Run `lb status` to see the cause. Fix it, then send SIGUSR1 to lb."
      - alert: LbHeldBack
        expr: lb_alarm{alarm="held-back"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A token or an upstream needs more than its share of {{ $labels.instance }}"
          do: "Run `lb status` to see which one. Remove its silent or surplus backends, or revoke the token."
      - alert: LbAddressListInvalid
        expr: lb_alarm{alarm="address-list"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A deny_file, allow_file or trusted_proxies_file on {{ $labels.instance }} is blank or invalid"
          do: "Run `lb status` to see the file and its error, and check the job that downloads it."
      - alert: LbUnknownProxy
        expr: lb_alarm{alarm="unknown-proxy"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A proxy in front of {{ $labels.instance }} is not in trusted_proxies"
          do: "Add the proxy to trusted_proxies. `lb status` shows the listener, and the daemon log shows the proxy's address."
      - alert: LbMemberStopped
        expr: lb_alarm{alarm="member-stopped"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A member of the cluster of {{ $labels.instance }} was stopped and has not returned"
          do: "Run `lb cluster status` to see which one. Start it, or remove it with `lb cluster remove`."
      - alert: LbBackendsNotApplied
        expr: lb_alarm{alarm="backends-not-applied"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A backend list in the config file of {{ $labels.instance }} is not applied"
          do: "Run `lb status` on that instance to see the difference. Fetch the current config file, and reload."
      - alert: LbAlarm
        # Every alarm that no rule above covers, such as backend-slow or member-down, with its own severity.
        expr: |
          lb_alarm_start_timestamp_seconds{
            alarm!~"accept-paused|address-list|backend-down|certificate-error|certificate-expiring|client-errors",
            alarm!~"backends-not-applied|config-invalid|configs-differ|disk-full|disk-slow|held-back",
            alarm!~"log-dropped|log-stale|member-stopped|no-primary|no-quorum",
            alarm!~"plugin-disabled|primary-disputed|reload-failed|two-primaries",
            alarm!~"unknown-proxy|upstream-down",
            severity!="info"}
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} has the alarm {{ $labels.alarm }} for {{ $labels.subject }}"
          do: "Run `lb status` on that instance to see the details and the remedy."
