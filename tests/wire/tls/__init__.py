"""TLS with clients and with backends."""
