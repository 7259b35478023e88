"""IP addresses, CIDR ranges, TLS contexts, the PROXY protocol and connection admission."""
