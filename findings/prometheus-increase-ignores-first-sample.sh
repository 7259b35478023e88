#!/usr/bin/env bash
# Prometheus 2.42.0 (as packaged in Debian 12), its own tool for testing rules
#
# Expected: If a counter first appears with the value 7, its `increase()` is 7.
# Actual: It is 0, because Prometheus assumes that the counter always had its first value. Most
# client libraries expose a labeled counter only after its first increment.
#
#   increase(errors_total[5m]) once there are 7: 0E+00
#
# Behind a proxy: The first burst of errors for a new status, backend or process triggers no alert,
# although that is what alerts are for. Initialize the counters of possible failures to 0 at
# startup.
#
# The script needs apt-get and does not change the installed packages.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq prometheus=2.42.0+ds-5+deb12u1 2> log
dpkg -x ./*.deb .

cat > test.yml <<'TEST'
evaluation_interval: 15s
tests:
  - interval: 15s
    input_series:
      - series: errors_total
        values: _ _ _ _ 7x8
    promql_expr_test:
      - expr: increase(errors_total[5m])
        eval_time: 3m
        exp_samples: [{ value: 7 }]
TEST
got=$(usr/bin/promtool test rules test.yml 2>&1 | awk '/got:/ { print $NF }' || true)
echo "increase(errors_total[5m]) once there are 7: $got"
[ "$got" = 0E+00 ]
