"""Traffic statistics and backend status, as one instance computes them from its counters."""
