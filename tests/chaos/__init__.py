"""
Chaos tests: real instances and sockets under process, network and disk faults.

Suggested reading order:

- `proxy`: injects network faults between members.
- `strikes`: the faults and their seeded schedule.
- `disks`: power cuts.
- `clients`: the workload.
- `judging`: checks the history with the simulator's checkers.
- `running`: one complete run.
"""
