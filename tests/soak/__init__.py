"""
Soak tests: long runs that inject faults into instances under load.

`make soak` runs all of them with `soak.all`, which lists the parts.
"""
