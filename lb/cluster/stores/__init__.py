"""Adapters for the external stores that can hold a cluster's log: etcd, Redis and ZooKeeper."""
