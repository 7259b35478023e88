"""Limits, timeouts and load shedding."""
