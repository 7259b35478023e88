"""The search for the request that costs the path guards the most CPU time."""
