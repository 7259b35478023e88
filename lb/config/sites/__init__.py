"""`[site.NAME]`: its schema, and its expansion into listeners, routes and upstreams, without I/O."""
