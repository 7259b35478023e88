"""The controller's TLS certificates: their store, and the ACME client (RFC 8555) that renews them."""
