"""
Controller memory after many writes of the maximum size. One of the measures of
`cluster_vs_etcd.py`.
"""

import argparse
import json
import secrets
from typing import Final

from common.proxy_configs import BenchError
from common.raw_client import Connection, request

from clustering.cluster_fixtures import Accord, ThreeMemberCluster
from clustering.table import Table

WRITES: Final = 1_000
BACKENDS: Final = 64
LABELS: Final = 32  # Labels per backend, each of maximum length: half a megabyte in total.
WAIT_TIMEOUT_S: Final = 60.0
MIB_MAX: Final = 120


async def memory(trio: ThreeMemberCluster, table: Table, options: argparse.Namespace) -> None:
    """Rewrite all labels of 64 backends repeatedly. Old values need not stay in memory."""
    if not isinstance(trio, Accord):
        return
    connection = await Connection.open(trio.ports[trio.wait_formed()])

    async def write(method: str, path: str, plain: object) -> int:
        body = json.dumps(plain).encode()
        raw_request = request(method, f"/v1/upstreams/big{path}", body)
        status, reported = await connection.ask(raw_request, WAIT_TIMEOUT_S)
        if status not in (200, 201):
            raise BenchError(f"{trio.name} answered {status}: {reported[:300]!r}")
        return len(body)

    keys = [f"10.7.0.{number + 1}:80" for number in range(BACKENDS)]
    for key in keys:
        await write("PUT", f"/backends/{key}", {"state": "disabled"})
    before = most = trio.memory()
    size = 0
    for _ in range(WRITES):
        labels = {
            key: {"labels": {f"l{number}": secrets.token_hex(120) for number in range(LABELS)}}
            for key in keys
        }
        size = await write("PATCH", "", {"backends": labels})
        most = max(most, trio.memory())
    connection.close()
    table.note(trio, "largest controller", before, "MiB")
    what = f"the same, at its largest in {WRITES:,} writes of {size // 1000} KB"
    table.note(trio, what, most, "MiB", aim=MIB_MAX)
