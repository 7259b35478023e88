"""HTTP/1.1 parsing, framing, forwarding and generated responses, as pure functions on bytes."""
