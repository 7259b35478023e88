"""The in-memory HTTP response cache of a worker (a shared cache in the terms of RFC 9111)."""
