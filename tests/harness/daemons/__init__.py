"""Helpers that run real daemons, clusters and third-party servers."""
