"""An event loop with a virtual clock that jumps to the next timer, for deterministic runs."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

THREAD_SECONDS = 0.002  # Simulated duration of a job given to a thread.


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop without sockets or threads, so that results do not depend on the machine."""

    def __init__(self) -> None:
        super().__init__()
        self._selector = self  # The base class polls this object for events.
        self._now = 0.0

    def time(self) -> float:
        return self._now

    def select(self, timeout: float | None) -> list[Any]:
        """Advance the clock instead of waiting for sockets."""
        assert timeout is not None, "deadlock: all tasks wait for events that cannot occur"
        self._now += timeout
        return []

    def _process_events(self, _: list[Any]) -> None:
        pass

    def _write_to_self(self) -> None:
        pass

    def run_in_executor(  # type: ignore[override]
        self, _: object, work: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        done = self.create_future()

        def carry_out() -> None:
            if done.cancelled():
                return
            try:
                done.set_result(work(*args))
            except Exception as error:  # Pass it to the waiting caller.
                done.set_exception(error)

        self.call_later(THREAD_SECONDS, carry_out)
        return done


async def pass_time(seconds: float) -> None:
    """Sleep in virtual time, which takes no real time."""
    loop = asyncio.get_running_loop()
    over = asyncio.Event()
    loop.call_later(seconds, over.set)
    await over.wait()


def run_virtually(work: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine to completion on a virtual loop."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(work)
