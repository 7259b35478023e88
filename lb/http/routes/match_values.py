"""The values of a header, cookie or query parameter, prepared for matching."""

# Not compiled: mypyc cannot compile a subclass of list.

from functools import cached_property


class Values(list[str]):
    """The values of one name, in the forms that patterns search. Each form is built at most once."""

    @cached_property
    def distinct(self) -> frozenset[str]:
        """The values as a set."""
        return frozenset(self)

    @cached_property
    def lines(self) -> bytes:
        """The distinct values in UTF-8, separated by line feeds, so that one search covers them all."""
        return "\n".join(self.distinct).encode(errors="replace")

    @cached_property
    def newline_wrapped(self) -> bytes:
        """`lines`, with a line feed before and after it."""
        return b"\n%b\n" % self.lines

    @cached_property
    def results(self) -> dict[str, bool]:
        """The earlier results by pattern. A request with an ambiguous path is routed several times."""
        return {}
