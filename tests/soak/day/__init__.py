"""
A day in production, compressed: three hosts in front of a Django site and a Patroni cluster.

`make -f tools/Makefile day` runs it. `events` lists what happens, and `checks` evaluates the outcome.
"""
