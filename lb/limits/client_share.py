"""The rule by which clients share a resource of a worker. A `FairLimiter` adds ranks and waiting."""


def fits_share(held: int, wanted: int, free: int) -> bool:
    """
    Whether a client that has `held` units of a resource may take `wanted` more of the `free` ones.

    It must leave as many units free as it already holds. `ClientSlots` keeps the counts, unless several
    clients can use the same unit.
    """
    return wanted <= free - held
