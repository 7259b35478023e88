"""A memory barrier, for data that processes share without a lock."""

from threading import Lock


def memory_fence() -> None:
    """
    Make other processes observe this thread's earlier memory accesses before its later ones.

    x86-64 keeps stores in order, and loads too, but ARM64 does not. A writer needs a fence between
    its data and the word that announces the data, and a reader needs one between that word and the
    data.

    Python has no fence, but its locks contain one. Unlocking is a store-release and locking is a
    load-acquire, and ARM64 does not reorder a store-release with a later load-acquire (Arm
    Architecture Reference Manual, B2.3, "Barrier-ordered-before").
    """
    lock = Lock()
    lock.acquire()
    lock.release()
    lock.acquire()
