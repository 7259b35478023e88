"""Starts an instance of every build with the same sites."""

import argparse
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from proxying.edge_traffic.configs import Ports
from proxying.edge_traffic.testbed import PROXY_CORE, Samples, Server, Testbed
from proxying.feature_rows.client import wait_until_ready
from proxying.feature_rows.configs import ConfigWriter, Site


@dataclass(frozen=True)
class Result:
    """Each build's values in one row, and those of the simpler case with which the row compares them."""

    samples: Samples
    references: Samples | None = None


Results = dict[str, Result]  # By the name of the row.


@dataclass(frozen=True)
class Instances:
    """The means to start instances, which `stack` stops."""

    testbed: Testbed
    backend: int
    options: argparse.Namespace  # The command line.
    stack: contextlib.ExitStack

    def config(self, sites: list[Site], workers: int = 1) -> str:
        """Return the text of a config."""
        return ConfigWriter(self.testbed, self.backend).accord(sites, workers)

    def start(
        self, sites: Callable[[Ports], list[Site]], workers: int = 1, builds: Sequence[str] = ()
    ) -> dict[str, Server]:
        """Start `builds`, or else all, with the sites on new ports. Return the ready instances by build."""
        servers = {}
        for build in builds or self.testbed.builds:
            ports = Ports()
            server = self.testbed.server(
                f"{build}-{ports.admin}", ports, self.config(sites(ports), workers), build
            )
            wait_until_ready(self.stack.enter_context(server.running(PROXY_CORE)))
            servers[build] = server
        return servers
