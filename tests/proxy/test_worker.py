"""The worker's queue of commands from the supervisor."""

from lb.ipc import channel
from lb.ipc.supervisor_messages import Snapshot
from lb.proxy.worker import MESSAGES_MAX, Worker


def test_only_the_newest_snapshot_of_an_upgrade_is_queued() -> None:
    """A backlog of snapshots would delay the link to the new controller, and then overflow the queue."""
    worker = Worker(0)
    for number in range(MESSAGES_MAX + 1):
        worker._on_message(Snapshot(), [channel.write_sealed_memfd("test", b"%d" % number)])

    assert worker._inbox.qsize() == 1
    assert [int(channel.read_memfd(fd)) for fd in worker._upgrade_snapshot] == [MESSAGES_MAX]
    channel.close_fds(worker._upgrade_snapshot)
