"""
The automatic limit, which holds back the excess if requests pile up inside an upstream's backends.

    kinds     Which requests the backends answer promptly in spite of their backlog, and need not wait.
    figures   The counts and latencies that the workers share, and the limit that they read.
    history   The recent counts, from which rates are derived.
    trend     The evidence that a backlog has been growing.
    governor  The state machine that sets the limit. One worker of an instance runs it.

`lb.proxy.backends.automatic_limit` connects them to the requests. Times are monotonic, in seconds.
"""
