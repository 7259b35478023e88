"""Tests of the registry: API writes, config file changes and deterministic replication."""
