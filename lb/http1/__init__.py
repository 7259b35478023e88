"""HTTP/1.1 parsing, framing and serialisation (RFC 9112), as pure functions on bytes."""
