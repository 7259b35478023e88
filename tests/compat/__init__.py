"""The compatibility guarantees within a major version, recorded as comparable lines."""
