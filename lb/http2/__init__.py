"""Sans-I/O HTTP/2 (RFC 9113). Headers are validated by the HTTP/1.1 parser."""
