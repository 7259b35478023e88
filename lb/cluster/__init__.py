"""Cluster membership, and replication of the registry among the members."""
