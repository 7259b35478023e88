"""The benchmark of how well proxies balance. `quality.py` runs it."""
