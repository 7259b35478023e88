"""Cluster membership and replication for this instance. The code calls a cluster a "group"."""
