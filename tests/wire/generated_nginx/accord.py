"""Runs an imported config in a worker's data path, within this process."""

import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from harness.wire.proxy import Proxy
from harness.worker_config import build_worker_config
from lb.config.load import load
from lb.ipc.snapshots.worker_config import LoadedCertificates, plugins_and_pages_by_digest
from lb.model import CertificateRef, Endpoint
from lb.proxy.plugins import target_check
from wire.generated_nginx.lab import CERTIFICATE, CERTIFIED_NAMES, Lab
from wire.generated_nginx.messages import Outcome, Request


@contextmanager
def running_accord(lab: Lab, text: str) -> Iterator[Callable[[Request], Outcome]]:
    """Yield a function that sends a request. Each listener gets a free port instead of its own."""
    path = lab.directory / "lb.toml"
    path.write_text(f'instance.data_dir = "state"\naccess_log.output = "off"\n{text}')
    config = load(str(path), {}).config
    pem = lab.localise(CERTIFICATE)
    certificates = LoadedCertificates({(pem, pem): CertificateRef("lab", CERTIFIED_NAMES)})
    plan = build_worker_config(config, "test", "lb-00000000", certificates)
    endpoints = {
        name: tuple(Endpoint(each.address, each.address) for each in upstream.backends)
        for name, upstream in config.upstream.items()
    }
    keys, sources = {"lab": Path(pem).read_bytes()}, plugins_and_pages_by_digest(config)
    ports = {}
    with Proxy([]) as proxy:
        proxy.call(lambda: proxy.server.config.install(plan, endpoints, {}, keys, sources=sources))
        for address in (each for listener in plan.listeners for each in listener.addresses):
            sock = socket.create_server(("127.0.0.1", 0))
            ports[int(address.rpartition(":")[2])] = sock.getsockname()[1]
            proxy.call(partial(proxy.listeners.open, address, 0, sock))
        yield partial(_send, lab, ports)


def _send(lab: Lab, ports: dict[int, int], request: Request) -> Outcome:
    # A protected file gets the same 404 as a missing one. Only the warning about it tells them apart.
    warnings = target_check._log_throttle._keys
    warnings.clear()
    outcome = lab.send(request, ports)
    return outcome._replace(has_protected_target=bool(warnings))
