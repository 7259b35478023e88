"""The ACME client (RFC 8555), which obtains and renews certificates."""
