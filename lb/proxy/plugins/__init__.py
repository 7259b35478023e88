"""The plugin runtime of a worker: plugin life cycle, chains, and per-request hooks."""
