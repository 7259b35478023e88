"""Forming and joining a cluster, watching its members, and the leader's periodic tasks."""
