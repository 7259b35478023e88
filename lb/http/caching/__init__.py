"""What the response cache may store, for how long, and under which key (RFC 9111)."""
