"""The rule by which clients share a resource that a `FairLimiter` cannot count."""


def fits_share(held: int, wanted: int, free: int) -> bool:
    """
    Whether a client that has `held` units of a resource may take `wanted` more of the `free` ones.

    As with `ClientSlots`, it must leave as many units free as it already holds. The caller keeps the counts,
    so several clients can use the same unit.
    """
    return wanted <= free - held
