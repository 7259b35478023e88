"""The replica that keeps the log in an external store, and its drivers for etcd, Redis and ZooKeeper."""
