"""
The consensus core (Raft, with optional Paxos-style elections).

The core has no I/O, clock or random source of its own. See docs/design/consensus.md.
"""
