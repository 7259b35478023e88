"""The order in which the certificates of runtime host names are processed."""

from lb.certificates.hosts.host_schedule import Priority, WorkQueue


def test_tokens_take_turns_within_a_priority() -> None:
    queue = WorkQueue(4)
    for number in range(100):
        queue.add(f"greedy{number}", Priority.NEW, "greedy")
    queue.add("modest", Priority.NEW, "modest")
    queue.add("renewal", Priority.RENEWAL, "greedy")
    queue.discard("greedy0")

    assert list(iter(queue.start_next, None)) == ["renewal", "greedy1", "modest", "greedy2"]
