"""HTTP traffic through a real instance: routes, bodies, the cache and plugins."""
