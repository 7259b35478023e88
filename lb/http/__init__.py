"""HTTP semantics for every protocol version (RFC 9110 and RFC 9111) and routing, without I/O."""
