"""The upstream side of the proxy: endpoint selection, connection pools and backend protocols."""
