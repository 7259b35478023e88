"""
When a pool that serves nothing is left for its standby, and when it gets its traffic back.

A *level* is an upstream's regular endpoints, or its backups. Its *standby* is any later level, in that
upstream or in one that `failover` leads to. Endpoints that all fail are no witnesses for each other, so
probes compare them with the standby. That may be a stale copy or a sorry page, so any doubt keeps the level.

    evidence     Whether the requests that fail, or get no answer, are for pages that used to work.
    patience     When the level last answered any worker, and for how long it may stay silent.
    known_pages  The pages besides `/` that a probe may ask for.
    comparison   The state machine that sends the probes, holds new requests, and gives the verdict.
    returning    Which probes and requests try a level that has been left.

`lb.proxy.backends.level_watch` connects them to the requests. Times are monotonic, in seconds.
"""
