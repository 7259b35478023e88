"""Service discovery: resolves DNS names, SRV records and Kubernetes Services to endpoints."""
