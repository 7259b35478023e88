"""The expansion of each `[site.NAME]` into listeners, routes and upstreams, without I/O."""
