"""HTTP/3 with real clients."""
