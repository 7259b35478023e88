"""Why a response is not cached. Code compares a reason's `cause`, and only operators read its `text`."""

from enum import Enum


class NoCacheCause(Enum):
    """A kind of reason. Its value is the text, in which `{}` stands for the reason's subject."""

    # The response's status and headers.
    STATUS = "status {}"
    HEADER = "{}"  # The header forbids storing, as `Set-Cookie` and `Cache-Control: private` do.
    SESSION_HEADER = "the {} header identifies a session"
    VARIES_PER_CLIENT = "Vary lists a header that differs for each client"
    VARIES_BY_CONDITION = "Vary lists Range or a precondition"
    TOO_MANY_VARY_NAMES = "Vary lists more than {} headers"
    TOO_MANY_TAGS = "more than {} tags"
    EVENT_STREAM = "the response is an event stream"
    NO_FRAMING = "the response has neither Content-Length nor chunked encoding"
    TOO_LARGE = "the response body exceeds {}"

    # Its freshness.
    NO_LIFETIME = "the response has no freshness lifetime, such as max-age or Expires"
    NO_DEFAULT_TTL = "the response has no freshness lifetime, and default_ttl does not apply with {}"
    ZERO_LIFETIME = "the response has a freshness lifetime of zero"
    TOO_OLD = "the Age of the response has used up its freshness lifetime"
    ACCEL_EXPIRED = "X-Accel-Expires is zero, invalid or in the past"

    # The request. The subject is empty, or says in parentheses what the credentials are.
    CREDENTIALS = "the request has credentials{}, and the response has neither public nor s-maxage"
    OTHER_VERSION = "the response is from the other version of a deploy"
    FAILOVER = "the request failed over to another upstream"

    # The cache's resources.
    MEMORY_FULL = "cache.memory is full"
    SLOW_CLIENT_MEMORY = "the client was slow, and the part of cache.memory for slow clients is full"
    SLOW_CLIENT = "the client was too slow to fill the cache"
    DISK_UNAVAILABLE = "the disk of the cache is full, busy or failing"
    DISK_FULL_FOR_UNKNOWN_LENGTH = (
        "the disk of the cache is full, and the length of the body was not known yet"
    )
    NO_ALLOWANCE = "clients have received too little for another background fetch"
    NO_BACKGROUND_FETCH = "the full response could not be fetched in the background"
    INCOMPLETE = "the response was incomplete"


class NoCacheReason:
    """
    The reason why one response is not cached.

    Attributes:
        text: The description for `Cache-Status` and `lb explain`. It has no quotation mark or backslash.
        limit: For `TOO_LARGE`, the size in bytes that the body has exceeded.
    """

    __slots__ = ("cause", "limit", "text")

    def __init__(self, cause: NoCacheCause, subject: str = "", *, limit: int = 0) -> None:
        self.cause = cause
        self.text: str = cause.value.format(subject)
        self.limit = limit
