"""Injected faults and overload, and features that meet each other."""
