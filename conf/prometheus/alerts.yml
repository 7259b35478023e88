# Alerts for Accord. Scrape each instance under the job "lb" (see docs/how-to/monitoring.md), and name this
# file under rule_files.
groups:
  - name: accord
    rules:
      - alert: LbDown
        expr: up{job="lb"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer a scrape"
          do: "systemctl status lb on that machine, then its log"
      - alert: LbUpstreamEmpty
        expr: sum by (instance, upstream) (lb_backend_up) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.upstream }} has no usable backend on {{ $labels.instance }}"
          do: "lb upstream show {{ $labels.upstream }} says why each is out"
      - alert: LbUpstreamPanic
        expr: lb_upstream_panic == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.upstream }} has so few healthy backends that health is ignored"
          do: "lb upstream show {{ $labels.upstream }} says why each is out"
      - alert: LbBackendOut
        expr: |
          lb_backend_up == 0
            and on (instance, upstream, backend) lb_backend_state{state="active"} == 1
            and on (instance, upstream, backend) lb_backend_weight > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.backend }} of {{ $labels.upstream }} has been out for 5 minutes"
          do: "lb upstream show {{ $labels.upstream }}; drain it if it is meant to be out"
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
          do: "lb status says how; lb backend drain {{ $labels.upstream }} {{ $labels.backend }} takes it out"
      - alert: LbErrors
        expr: |
          sum by (instance, upstream) (rate(lb_requests_total{code=~"5.."}[5m]))
            / sum by (instance, upstream) (rate(lb_requests_total[5m])) > 0.05
            and sum by (instance, upstream) (increase(lb_requests_total{code=~"5.."}[5m])) > 10
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests to {{ $labels.upstream }} fail"
          do: "lb status names backends that fail; the dashboard lists the last failures, lb explain ID says why"
      - alert: LbSlow
        expr: |
          histogram_quantile(0.99,
            sum by (instance, upstream, le) (rate(lb_request_duration_seconds_bucket[5m]))) > 3
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "one in a hundred requests to {{ $labels.upstream }} takes over 3 s"
          do: "lb status names backends that are slower than others"
      - alert: LbQueue
        expr: avg_over_time(lb_queue_length[2m]) > 10
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "requests wait for a backend of {{ $labels.upstream }}"
          do: "add backends, or raise limits.requests_per_backend"
      - alert: LbShedding
        expr: lb_worker_shed_ratio > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "worker {{ $labels.worker }} of {{ $labels.instance }} turns requests away"
          do: "it has more to do than one core can: more workers, or more instances"
      - alert: LbWorkerRestarts
        expr: increase(lb_worker_restarts_total[15m]) > 2
        labels: { severity: warning }
        annotations:
          summary: "worker {{ $labels.worker }} of {{ $labels.instance }} ends again and again"
          do: "its log says why; please report it"
      - alert: LbDescriptors
        expr: lb_worker_open_fds / lb_worker_max_fds > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "worker {{ $labels.worker }} of {{ $labels.instance }} is short of descriptors"
          do: "raise LimitNOFILE"
      - alert: LbCertificateEnds
        # With a sixth of its life left: some live for six days, and are renewed every four.
        expr: |
          lb_tls_cert_expiry_timestamp_seconds - time()
            < clamp_max(lb_tls_cert_lifetime_seconds / 6, 14 * 86400)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the certificate of {{ $labels.names }} ends in {{ $value | humanizeDuration }}"
          do: "renew it in place: it is taken up when the file changes"
      - alert: LbCertificateRefused
        expr: lb_tls_cert_error == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "no new certificate for {{ $labels.names }} can be had or used; the old one is shown"
          do: "lb status says what is wrong with it"
      - alert: LbNoQuorum
        expr: lb_cluster_quorum == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} sees no quorum: traffic goes on, nothing can be changed"
          do: "lb cluster status on each member"
      - alert: LbReloadFailed
        expr: lb_config_last_reload_success == 0 or lb_config_on_disk{state="invalid"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the config file of {{ $labels.instance }} was not taken up"
          do: "lb check names each error with its line"
      - alert: LbLogLost
        expr: increase(lb_access_log_dropped_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "access log lines of {{ $labels.instance }} are lost"
          do: "is the disk full, or its reader stuck?"
      - alert: LbClientsWait
        expr: lb_alarm{alarm="accept-paused"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "new clients of {{ $labels.instance }} wait: descriptors or limits.connections are used up"
          do: "lb client list says who holds them; lb client block ends that"
      - alert: LbClientErrors
        expr: lb_alarm{alarm="client-errors"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} answers far more with 4xx than is usual"
          do: "lb events says what was changed: a route that is gone? lb reload --undo"
      - alert: LbDiskFull
        expr: lb_alarm{alarm="disk-full"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "the disk of node.data_dir on {{ $labels.instance }} is full"
          do: "make room: a restart would forget what is new"
      - alert: LbDiskSlow
        expr: lb_alarm{alarm="disk-slow"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "the disk of {{ $labels.instance }} is slow, and changes wait for it"
          do: "is the disk well? lb cluster transfer-leader has another instance lead"
      - alert: LbPluginOff
        expr: lb_alarm{alarm="plugin-off"} == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "a plugin on {{ $labels.instance }} is off: it failed too often"
          do: "lb status names it, its log says why"
      - alert: LbConfigsDiffer
        expr: lb_alarm{alarm="configs-differ"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} and another member have different configs"
          do: "lb cluster status shows which (CONFIG)"
      - alert: LbLogStale
        expr: lb_alarm{alarm="log-stale"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "a log of {{ $labels.instance }} was moved, and the new file cannot be opened"
          do: "lb status has the reason; mend that, then send lb USR1"
      - alert: LbUnknownProxy
        expr: lb_alarm{alarm="unknown-proxy"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "a proxy in front of {{ $labels.instance }} is not in trusted_proxies"
          do: "lb status names the listener, its log the proxy"
