"""Accord: an HTTP load balancer whose instances agree on their backends."""

__version__ = "1.1.0"
