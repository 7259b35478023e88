"""What the proxy forwards and refuses, compared with the RFCs, real clients and other proxies."""
