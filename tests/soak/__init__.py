"""
Soak tests: inject a series of faults into an instance under load.

Run `make soak`, or `PYTHONPATH=tests python -m soak --seconds 60 --seed 7`. `python -m
soak.reloads` measures the effect of reloads on traffic, and `python -m soak.cluster` injects faults
into a cluster. `python -m soak.memory` checks that memory levels off.
"""
