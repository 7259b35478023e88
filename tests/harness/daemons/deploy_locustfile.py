"""
Locust users for `test_cluster_deploys.py`. Each has an identity, and stays with one instance.

`LOAD_HOSTS` lists the instances' URLs, separated by spaces. The statistics have one entry for each URL.
"""

import itertools
import os

from locust import FastHttpUser, constant_throughput, task

HOSTS = os.environ["LOAD_HOSTS"].split()
NUMBERS = itertools.count()


class Customer(FastHttpUser):
    """Reads, and also writes, because Accord cannot hide the failure of a write with a retry."""

    wait_time = constant_throughput(1)

    def __init__(self, environment: object) -> None:
        number = next(NUMBERS)
        self.host = HOSTS[number % len(HOSTS)]
        self.default_headers = {"X-User": str(number)}
        super().__init__(environment)

    @task(3)
    def read(self) -> None:
        self.client.get("/", name=self.host)

    @task(1)
    def write(self) -> None:
        self.client.post("/orders", name=self.host, data="one chair")
