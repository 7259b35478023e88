"""Traffic statistics, backend status and alarms, as one instance computes them from its counters."""
