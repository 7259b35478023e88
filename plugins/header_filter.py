"""
Rejects requests by a header, such as crawlers by their User-Agent.

There is no `allow`, because a client chooses its headers, so they cannot control access.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Final

from lb.builtin.header_filter.hooks import HeaderRule, HeaderRules
from lb.http.routes.value_patterns import PatternKind, ValuePattern
from lb.plugin import Plugin, Request, SettingError, option, reply
from lb.plugin.builtin_api import ExplainsVerdict
from lb.plugin.setting_checks import check_header_name, check_readable_header
from lb.traits import PluginTraits

PATTERNS_MAX: Final = 100_000
EXPRESSIONS_MAX: Final = 100  # Unlike the other patterns, each of them takes time for every new value.


class HeaderFilter(Plugin["HeaderFilter.Config"], ExplainsVerdict):
    """Filters requests by their headers."""

    name = "header_filter"
    traits = PluginTraits(access="none", grants_by_path=False)

    @dataclass
    class Config:
        """The settings of this plugin."""

        deny: dict[str, list[str]] = option(
            "Patterns to reject, by header name, in the syntax of a route's `header`. One match is enough."
        )
        status: int = option(
            "Status code that rejected clients receive.", 403, schema={"minimum": 400, "maximum": 599}
        )

        def __post_init__(self) -> None:
            if not self.deny or not all(self.deny.values()):
                raise SettingError(
                    "deny", 'deny lists no pattern; write one such as deny.user-agent = "*ExampleBot*"'
                )
            if sum(map(len, self.deny.values())) > PATTERNS_MAX:
                raise SettingError("deny", f"deny has more than {PATTERNS_MAX:,} patterns; remove some")
            if not 400 <= self.status <= 599:
                raise SettingError("status", "status must be between 400 and 599")
            for name, sources in self.deny.items():
                check_header_name("deny", name)
                check_readable_header(name)
                _check_patterns(name, sources)

        @cached_property
        def rules(self) -> list[HeaderRule]:
            """The indexed patterns, which all entries with these settings share."""
            return [
                HeaderRule(name.lower(), list(map(ValuePattern, each))) for name, each in self.deny.items()
            ]

        @cached_property
        def whole_user_agent(self) -> str:
            """The first exact pattern without "=". A crawler's name is only a part of its User-Agent."""
            sources = (x for name, each in self.deny.items() if name.lower() == "user-agent" for x in each)
            return next(
                (x for x in sources if x and x[0] != "=" and ValuePattern(x).kind is PatternKind.EXACT), ""
            )

    def start(self) -> None:
        """Install the hook."""
        if self.config.whole_user_agent:
            self.ctx.log.warning(
                '"%s" matches only the whole value of User-Agent; to match a part, write "*Name*" or'
                ' "~One|Other", and otherwise put "=" before it',
                self.config.whole_user_agent,
            )
        self._rules = HeaderRules(self.config.rules, reply(self.config.status), self.ctx.count("denied"))
        self.on_request = self._rules.on_request

    def explain(self, req: Request) -> str:
        """Name the header that matches."""
        name = self._rules.matching_header(req)
        return f"the header {name} matches deny" if name else ""


def _check_patterns(name: str, sources: list[str]) -> None:
    if not all(map(str.isprintable, sources)):
        raise SettingError(
            "deny", f"deny has a pattern for {name} with a control character, which no request has"
        )
    patterns = [ValuePattern(each) for each in sources if each != "*"]
    for each in patterns:
        _check_syntax(name, each)
    if sum(each.needle is None for each in patterns) > EXPRESSIONS_MAX:
        raise SettingError(
            "deny",
            f"deny has more than {EXPRESSIONS_MAX} regular expressions for {name}; join them with |, or"
            ' write "*Name*"',
        )
    for each in (each for each in patterns if not each.needle):
        try:
            each.compile()
        except ValueError as error:
            raise SettingError(
                "deny", f"deny has an invalid regular expression for {name}: {error}"
            ) from None
        if each.matches([""]) and each.matches(["\x7f"]):
            raise SettingError(
                "deny",
                f'deny has a pattern that matches every value of {name}; remove a stray "|", or write "*"',
            )


def _check_syntax(name: str, pattern: ValuePattern) -> None:
    """Reject the habits of other proxies. Taken literally, such a pattern would let every crawler in."""
    if pattern.kind is PatternKind.REGEX:
        if pattern.text.startswith("*"):
            raise SettingError(
                "deny", f'deny has "~*" for {name}; to ignore letter case, write "~(?i)" instead'
            )
    elif pattern.kind is not PatternKind.EXACT and ("*" in pattern.text or "|" in pattern.text):
        raise SettingError(
            "deny",
            f'deny has a pattern for {name} with "*" or "|" inside, which would be matched literally; write a'
            ' list such as ["*One*", "*Other*"], or a regular expression such as "~One|Other"',
        )
