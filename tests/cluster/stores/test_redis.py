"""The Redis settings that a cluster requires, and faults specific to Redis."""

from pathlib import Path

import pytest

from cluster.stores.test_etcd import fill
from cluster.stores.test_journals import journals
from harness.store_servers import Redis
from lb.cluster.stores.journal import StoreError, StoreFull, StoreUnavailable
from lb.cluster.stores.redis import RedisJournal


async def refusal(workdir: Path, *more: str) -> str:
    """Start a misconfigured server, and return the reason that it is rejected."""
    server = Redis(workdir, *more)
    with server.running(), pytest.raises(StoreError) as caught:
        async with journals(server):
            pass
    return caught.value.message


@pytest.mark.parametrize(
    ("more", "why"),
    [
        (("--appendonly", "no"), "appendonly is not yes"),
        (("--appendfsync", "everysec"), "appendfsync is not always"),
        (("--no-appendfsync-on-rewrite", "yes"), "no-appendfsync-on-rewrite is yes"),
        (("--maxmemory-policy", "allkeys-lru"), "maxmemory-policy is not noeviction"),
        (("--replicaof", "127.0.0.1 1"), "it is a replica"),
        (("--cluster-enabled", "yes"), "Redis Cluster mode is enabled"),
        (("--requirepass", "secret"), "Authentication required"),
    ],
)
async def test_a_server_that_may_lose_writes_is_refused(
    tmp_path: Path, more: tuple[str, ...], why: str
) -> None:
    assert why in await refusal(tmp_path, *more)


async def test_full_server_is_reported(tmp_path: Path) -> None:
    server = Redis(tmp_path, "--maxmemory", "3mb")

    with server.running():
        async with journals(server) as [journal]:
            with pytest.raises(StoreFull, match="Redis is full"):
                await fill(journal)


async def test_server_that_is_loading_its_data_is_only_unavailable(tmp_path: Path) -> None:
    """Regression: a restarted server was rejected with "appendonly is not yes"."""
    # At 0.1 ms per command, the replay takes at least 30 s. Redis serves clients after every 1,024 commands,
    # so a longer delay would make the journal's requests time out.
    server = Redis(tmp_path, "--key-load-delay", "100")

    with server.running():
        async with journals(server) as [journal]:
            assert isinstance(journal, RedisJournal)
            for _ in range(30):
                await journal._redis.eval("for n = 1, 10000 do redis.call('set', n, 1) end", 0)
        server.kill()
        server.start()
        with pytest.raises(StoreUnavailable, match="loading"):
            async with journals(server):
                pass
