"""TCP proxying and TLS passthrough: connections that are relayed without being parsed as HTTP."""
