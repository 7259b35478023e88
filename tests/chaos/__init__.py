"""
Chaos tests: real instances and sockets under process, network and disk faults.

Suggested reading order:

- `proxy`: injects network faults between members.
- `faults`: the faults and their seeded schedule.
- `disks`: power cuts.
- `clients`: the workload.
- `checkers`: checks the history with the simulator's checkers.
- `operators`, `command_checks`: the workload and the checks for hosts, maintenance, primaries and deploys.
- `runner`: one complete run.
"""
