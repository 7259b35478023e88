"""
Simulates troubled sites with and without the automatic limit. Times are in seconds.

    site      What describes a site.
    families  Generates the sites: overloads that the limit should cure, and others that it must not harm.
    backends  Models of the servers.
    instance  Accord's own `AutomaticLimit` and its rules, within a model of the dispatcher and the sockets.
    run       Plays one site, and computes its figures.
    search    Compares the sites of a family with the limit switched off.
"""
