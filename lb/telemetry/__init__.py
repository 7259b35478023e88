"""Metrics, the access log and the daemon log."""
