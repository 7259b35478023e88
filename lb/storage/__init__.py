"""Durable storage: the data directory, the write-ahead log (WAL) and snapshots."""
