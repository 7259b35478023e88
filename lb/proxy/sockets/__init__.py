"""Socket code shared by the client and backend sides: TLS, timeouts and kernel socket state."""
