"""HTTP/3 streams, without I/O."""
