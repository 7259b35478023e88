"""
Sends on the requests that were held for a verdict, and those that wait in a tier which no longer serves.

There may be thousands, and their next backends have no connections for them yet. They therefore stay in
the queue, and leave it in portions.
"""

# Not compiled: it runs only for a few requests.

from time import monotonic

from lb.balance.failover import MOVE_EVERY_S, moves_per_step
from lb.proxy.backends.dispatcher import Dispatcher
from lb.proxy.worker_state import WorkerState


def start_moving(dispatcher: Dispatcher, worker: WorkerState) -> None:
    """Begin to move the requests that have another place to go. None of them starts within this call."""
    if dispatcher.queue and not dispatcher.is_moving:
        dispatcher.is_moving = True
        worker.loop.call_soon(_move_portion, dispatcher, worker)


def release_one(dispatcher: Dispatcher, now: float) -> bool:
    """Send the latest of the held requests on, although the hold continues. Return False if there is none."""
    for entry in reversed(dispatcher.queue.entries()):
        if entry.is_held:
            return entry.waiter.try_move(now)
    return False


def _move_portion(dispatcher: Dispatcher, worker: WorkerState) -> None:
    if _try_move_all(dispatcher, monotonic()):
        dispatcher.end_move()
    else:
        worker.loop.call_later(MOVE_EVERY_S, _move_portion, dispatcher, worker)


def _try_move_all(dispatcher: Dispatcher, now: float) -> bool:
    """Move as many requests as their next backends can take now. Return False if more must follow."""
    moves_left: int | None = None
    for entry in dispatcher.queue.entries():
        if dispatcher.is_holding:  # The end of the hold starts another move.
            break
        destination = entry.waiter.destination() if entry in dispatcher.queue else None
        if destination is None:
            continue
        if moves_left is None:
            moves_left = moves_per_step(live.pool.is_connecting() for live in destination)
        if not moves_left or not entry.waiter.try_move(now):
            return False
        moves_left -= 1
    return True
