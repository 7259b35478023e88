"""
Describes a class of requests, and records which of its properties a server's rules test.

The importer runs the rules once for each combination of test results, instead of once for each request.
"""

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from lb.nginx_import.semantics.clients import ClientSource

OTHER_METHOD: Final = "OTHER"  # Stands for the methods that no rule names.


class ValueTest(NamedTuple):
    """A condition that an Accord route can have. `key` is `header`, `cookie` or `query`."""

    key: str
    name: str
    pattern: str


@dataclass(slots=True)
class Origin:
    """How requests reach a server. `host` may be a wildcard, and `asked` has the fields that rules read."""

    host: str
    scheme: str
    port: int
    clients: ClientSource = field(default_factory=ClientSource)
    asked: set[str] = field(default_factory=set)

    def read(self, name: str) -> str:
        """Return `host`, `scheme` or `port`, and remember that the translation depends on it."""
        self.asked.add(name)
        return str(getattr(self, name))


@dataclass(slots=True)
class RequestClass:
    """The requests that have a method, and pass exactly the tests in `passed`."""

    origin: Origin
    method: str = OTHER_METHOD
    passed: frozenset[ValueTest] = frozenset()
    asked_tests: dict[ValueTest, None] = field(default_factory=dict)
    asked_methods: dict[str, None] = field(default_factory=dict)

    def passes(self, test: ValueTest) -> bool:
        """Return the result of a test, and record the test."""
        self.asked_tests[test] = None
        return test in self.passed

    def read_method(self, named: list[str]) -> str:
        """Return the method, and remember the methods that a rule treats specially."""
        self.asked_methods.update(dict.fromkeys(named))
        return self.method
