"""
Deterministic simulation of a cluster in one thread: consensus core, storage code and faults.

Suggested reading order:

- `scheduler`: virtual time.
- `plan`: the scenario that a seed generates.
- `network`, `faults`: fault injection.
- `member`, `machine`, `clients`: an instance, its state machine, and its clients.
- `world`: one complete run.
- `invariants`: the checks after every event.
- `histories`, `revisions`, `wing_gong`: linearizability checks.
- `shrink`: minimisation of a failing plan.
- `mutants`: deliberate bugs that the simulator must detect.
"""
