"""How far a request has come in the cache. The result for the access log is `Record.cache`."""

from enum import Enum


class CachePhase(Enum):
    """A request repeats its lookup after each wait, and the phase says what has happened before."""

    NEW = 1  # The cache has not seen the request.
    LOOKUP = 2  # The request has been looked up, and has waited at most for the disk.
    COALESCED = 3  # It has waited for another request's fetch.
    BYPASS = 4  # The file of its response is unavailable, so it must go to a backend.
    BACKGROUND = 5  # The cache itself has started the request, which has no client.
