"""Config value types that describe requests: hosts, paths, methods, headers, statuses."""

import json
import re
from contextlib import suppress
from ipaddress import IPv6Address, ip_network
from typing import Any
from urllib.parse import quote, unquote

from lb.config.values.addresses import is_host_name, is_host_name_or_ip
from lb.config.values.locations import intended_url
from lb.config.values.value_errors import quote_value, suggestion_hint, value_error
from lb.config.values.value_types import (
    NAME,
    Choice,
    Integer,
    Name,
    ValueType,
    enum_or_other_schema,
    is_number,
    whole_float_to_int,
)
from lb.errors import ClientError
from lb.http.regex import compile_regex
from lb.http.routes.route_patterns import normalise_path_pattern
from lb.model import NO_RESPONSE
from lb.net.ip import unmap_ipv4_network
from lb.support.error_text import closest_match, did_you_mean
from lb.support.regex_typos import reject_regex_typos

# Keyed by sorted letters, so that PSOT is recognised as a misspelt POST but REPORT is not.
CLAIM_DEPTH_MAX = 8
METHODS = {
    "".join(sorted(name)): name
    for name in ("GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "TRACE")
}
FORBIDDEN_METHODS = ("CONNECT", "PRI")  # never forwarded
ANY_METHOD = ("*", ".*", "_", "ALL", "ANY")  # how other proxies spell "all methods"
TOKEN = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_PATH = re.compile(r"/[!-~]*")
_NAME_PATTERN = re.compile(r"[\w.$%:@\[\]-][\w.%:@!~+/\[\]-]*\*?|\*", re.ASCII)
_PATH_SAFE_CHARS = "%/:@!$&'()*+,;=~?"
# Text that may precede a pasted path: `GET `, `https://a.example`, `./`.
_BEFORE_PATH = re.compile(r"\A(?:[A-Z]+ +(?=/|[a-z]+:))?(?:[A-Za-z]+://[^/]*)?(?:\.{0,2}/)*")
_PATH_RULE = re.compile(r"(Path|PathPrefix|PathRegexp)\(`([^`]+)`\)")  # Traefik's rule syntax
_RULE_PREFIXES = {"Path": "=", "PathPrefix": "", "PathRegexp": "~"}
_DOTFILES_HINT = '"~/[.]" for names that start with a dot'
_BARE_EXTENSION = re.compile(r"\.\w[\w.-]*", re.ASCII)
_NGINX_PATH = re.compile(r"(\^~ *+|[~=] ++)(.*)")  # nginx's location modifiers
_ANCHORED_WITHOUT_SLASH = re.compile(r"~\^\w(?![?*{])[^|]*")
# The other forms of `_PATH_PLACEHOLDER` have a meaning in a regular expression.
_PLACEHOLDER_IN_REGEX = re.compile(r"(?<=/)(?::[A-Za-z_]\w*|\{[A-Za-z_]\w*\}|<[A-Za-z_][\w:]*>)(?=[/$(]|$)")
# A placeholder: `{id}`, `<int:id>`, or `:id`, `$id` or `[id]` as a segment or before an extension.
_PATH_PLACEHOLDER = re.compile(
    r"\{[A-Za-z_][^/{},]*\}|<[^/<>]+>"
    r"|(?<=/)(?!\$(?:metadata|batch|count|ref|value)\b)"  # These are real segments in OData.
    r"(?::[A-Za-z_]\w*|\$\w+|\[\w+\])(?=[/.]|$)"
)
# A query parameter in a regular expression, such as `\?a=`, `\?.*a=` or `[?&](a|b)=`.
_QUERY_IN_REGEX = re.compile(r"(?:\\\?|\[&?\?&?\])(?:\.\*)?(?:[\w-]+|\([\w|-]+\))=")
_REGEX_SYNTAX = re.compile(r"[\\|^*{\[]|\$$|\.\+|(?<=/)\(")
_FINAL_SEPARATOR = re.compile(r"[;,]$")  # Left over from an nginx directive or a list.
# Syntax that a regular expression has, but a glob does not.
_NOT_A_GLOB = re.compile(r"[\\|]|\$$|\]\*|\.\*[/.)]")
_HOST_AND_PORT = re.compile(r"(?:\[([^\]%:]*:[^\]%]*)\]|([^:]+))(?::[0-9]{1,5})?")
_PLACEHOLDER = re.compile(r"\{[a-z_.]*\}|\$(?:host|http_host|scheme|server_name|request_uri|uri|[1-9])\b")
_RATE = re.compile(r"(\d+(?:\.\d+)?)/(s|sec|second|m|min|minute|h|hour|d|day)")
_LOOSE_RATE = re.compile(r"(\d+(?:\.\d+)?)\s*+(?:r|req|requests)?\s*+(?:/|per)\s*([smhd])[a-z]*")
_RATE_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400}
NUMBER_MAX = 1e15
TYPO_CUTOFF = 0.75  # Names this similar to a built-in option are typos, not plugins.
_STATUSES = re.compile(r"(\d{3})(?:-(\d{3}))?")
LOAD_FACTOR_MAX = 10


class KeywordOrPluginName(Choice):
    """A built-in keyword, or a name that a plugin defines."""

    def describe(self) -> str:
        return f"{Choice.describe(self)}, or a name defined by a plugin"

    def parse(self, value: object) -> str:
        """Parse a keyword or name. Whether a plugin defines the name is checked later."""
        text = dict(self.aliases).get(self.require_str(value), self.require_str(value))
        if text in self.options:
            return text
        misspelt = closest_match(text, self.options, TYPO_CUTOFF)
        return Choice.parse(self, value) if misspelt or NAME.fullmatch(text) is None else text

    def schema(self) -> dict[str, Any]:
        return enum_or_other_schema((*self.options, *dict(self.aliases)), Name().schema())


class UrlPath(ValueType):
    """A URL path, which may have a query string if `query` is set."""

    query: bool = False
    description = 'URL path, such as "/healthz"'

    def parse(self, value: object) -> str:
        """Accept a path as it would appear in a request line."""
        text = self.require_str(value)
        if not _PATH.fullmatch(text) or "#" in text:
            path = _BEFORE_PATH.sub("", text.strip(), 1).partition("#")[0]
            path = quote("/" + path, safe=_PATH_SAFE_CHARS)
            raise value_error(
                f"{quote_value(text)} is not a path", suggestion_hint(path) if text else 'for example "/x"'
            )
        path, mark, _ = text.partition("?")
        if mark and not self.query:
            raise value_error("this path must not have a query string", suggestion_hint(path))
        return text

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": "^/"}


class PathPattern(ValueType):
    """A route's path pattern: a prefix, `=` and an exact path, or `~` and a regex."""

    description = 'path pattern, such as "/v1/", "=/x" or "~^/x$"'

    def parse(self, value: object) -> str:
        """Parse a pattern, rejecting other proxies' syntax and paths that can never match."""
        text = self.require_str(value)
        if text.startswith("~*"):
            pattern = text.removeprefix("~*").strip()
            raise value_error(
                '"~*" is not supported for case-insensitive matching', suggestion_hint(f"~(?i){pattern}")
            )
        nginx_match = _NGINX_PATH.fullmatch(text)
        if nginx_match is not None:
            mark = "" if "^" in nginx_match[1] else nginx_match[1][0]
            raise value_error(f"{quote_value(text)} is not a path", suggestion_hint(mark + nginx_match[2]))
        if text.startswith(("^", "!")):
            hint = suggestion_hint(f"~{text}") if text[0] == "^" else ""
            raise value_error(f"{quote_value(text)} is not a path", hint)
        items = [_RULE_PREFIXES[rule] + path for rule, path in _PATH_RULE.findall(text)]
        items = items or re.split(r"(?<![\s,]),*+\s[\s,]*+(?=/)", text.strip())
        if not text.startswith("~") and items != [text] and items[0][:1] in {"/", "=", "~"}:
            hint = suggestion_hint(items[0]) if len(items) == 1 else _suggest_list(items)
            raise value_error(f"{quote_value(text)} is not a path", hint)
        if not text.startswith("~"):
            if "*" in text and not text.startswith("="):
                raise value_error(
                    f'"*" is not a wildcard in {quote_value(text)}', _suggest_prefix_or_regex(text)
                )
            _reject_network(text)
            _reject_bare_extension(text)
            UrlPath().parse(text.removeprefix("="))
            try:
                normalise_path_pattern(text)
            except ClientError as error:
                raise value_error(f"no request can match this path: {error.message}") from None
            _reject_dot_segment(text)
            return text
        _check_path_regex(text)
        return text

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": "^(=?/|~)"}


def _check_path_regex(text: str) -> None:
    """Reject a pattern with `~` whose expression is invalid, or can match no path."""
    try:
        compile_regex(text[1:])
        compile_regex("(?i)" + text[1:])  # Protection ignores case, which makes an expression larger.
        reject_regex_typos(text[1:])
    except ValueError as error:
        raise value_error(f"invalid regular expression: {error}") from None
    if text.endswith(" "):
        raise value_error(
            "no path can match the space at the end of this regular expression",
            "remove it, or write %20 for a space in a path",
        )
    if _ANCHORED_WITHOUT_SLASH.fullmatch(text):
        raise value_error(
            "no request can match this regular expression, because every path starts with /",
            suggestion_hint(f"~^/{text[2:]}"),
        )


class DeniedPath(PathPattern):
    """An entry of `deny`. Nobody would notice that it matches nothing, so a doubtful one is an error."""

    def parse(self, value: object) -> str:
        """Parse a pattern, rejecting lists, queries, placeholders and regular expressions without `~`."""
        text = PathPattern.parse(self, value)
        if mistake := find_doubtful_path(text, "deny"):
            raise value_error(*mistake)
        return text


def find_doubtful_path(pattern: str, key: str) -> tuple[str, str] | None:
    """Return a message and a hint if a pattern in `key` probably matches nothing of what it should."""
    if ",/" in pattern and not pattern.startswith("~"):
        return f"{quote_value(pattern)} is not a single path", _suggest_list(pattern.split(","))
    if pattern.startswith("~") and _QUERY_IN_REGEX.search(pattern):
        return (
            f"{quote_value(pattern)} cannot match a query string, because {key} sees only the path",
            "use a route with query and respond.status = 403"
            if key == "deny"
            else 'match the parameter with query instead, as in query.debug = "*"',
        )
    if pattern.startswith("~") and (found := _PLACEHOLDER_IN_REGEX.search(pattern)):
        literal = _PLACEHOLDER_IN_REGEX.sub(lambda one: f"[{one[0][0]}]{one[0][1:]}", pattern)
        return (
            f"{quote_value(found[0])} is literal text in {quote_value(pattern)}, so it may protect nothing",
            f"{suggestion_hint(_PLACEHOLDER_IN_REGEX.sub('[^/]+', pattern))}; if the path really has these"
            f" characters, {suggestion_hint(literal)}",
        )
    return _find_literal_syntax(pattern)


def _find_literal_syntax(pattern: str) -> tuple[str, str] | None:
    """Return a message and a hint if a prefix or an exact path has the syntax of another kind of pattern."""
    path = pattern.removeprefix("=")
    found = _PATH_PLACEHOLDER.search(path) or _REGEX_SYNTAX.search(path) or _FINAL_SEPARATOR.search(path)
    if found is None or pattern.startswith("~"):
        return None
    if "*" in path:
        hint = _suggest_prefix_or_regex(path)
    elif found.re is _FINAL_SEPARATOR:
        hint = suggestion_hint(pattern[:-1])
    elif found.re is _PATH_PLACEHOLDER:
        expression = "[^/]+".join(map(re.escape, _PATH_PLACEHOLDER.split(path.rstrip("/"))))
        hint = suggestion_hint(f"~^{expression}{'$' if pattern.startswith('=') else '(/|$)'}")
    else:
        hint = suggestion_hint(f"~{_braces_to_groups(path)}") + " for a regular expression"
    return (
        f"{quote_value(found[0])} is literal text in {quote_value(pattern)}, so it may protect nothing",
        f"{hint}; if the path really has these characters, {suggestion_hint(quote(pattern, safe='/%='))}",
    )


def _braces_to_groups(path: str) -> str:
    """Convert a shell's `{a,b}` to `(a|b)`, but keep a quantifier such as `{1,3}`."""
    return re.sub(r"\{([^{},\d][^{},]*,[^{}]*)\}", lambda one: f"({one[1].replace(',', '|')})", path)


def _reject_network(pattern: str) -> None:
    """Reject an address, as nginx's `deny` takes. The usual hint "/192.0.2.1" would block nobody."""
    try:
        ip_network(pattern, strict=False)
    except ValueError:
        return
    raise value_error(
        f"{quote_value(pattern)} is an IP address or network, not a path",
        f'to block clients, write plugins = [{{ use = "ip_filter", deny = {quote_value(pattern)} }}]',
    )


def _reject_bare_extension(pattern: str) -> None:
    """Reject a pattern such as ".sql", for which the usual hint "/.sql" would match hardly any file."""
    if _BARE_EXTENSION.fullmatch(pattern):
        raise value_error(
            f"{quote_value(pattern)} is not a path",
            f"{suggestion_hint(f'~{re.escape(pattern)}$')} for all paths with this ending,"
            f" or {quote_value(f'/{pattern}')} for one top-level file or directory",
        )


def _reject_dot_segment(pattern: str) -> None:
    """Reject a pattern that normalisation would widen: "/." looks like dotfiles, but is "/"."""
    if {".", ".."}.isdisjoint(unquote(pattern).split("/")):
        return
    normal = normalise_path_pattern(pattern)
    raise value_error(
        f"{quote_value(pattern)} has a dot segment, so it means {quote_value(normal)}",
        f"write {quote_value(normal)} if you mean that, or {_DOTFILES_HINT}",
    )


def _suggest_prefix_or_regex(text: str) -> str:
    """Suggest a prefix or a regular expression in place of a path with `*` wildcards."""
    if text.startswith(("/", ".*")) and _NOT_A_GLOB.search(text):
        return f"{suggestion_hint(f'~{text}')} for a regular expression"
    prefix = "/" + text.rstrip("*").removeprefix("/")
    if "*" not in prefix:
        if prefix.endswith("/."):  # Either the regular expression `.*`, or a glob for dotfiles.
            return f"{suggestion_hint(prefix[:-1])} for all paths below it, or {_DOTFILES_HINT}"
        if prefix.endswith((".", "-", "_")):  # It ends within a name, but a prefix matches whole segments.
            return f"{suggestion_hint(f'~^{re.escape(prefix)}')} for all paths that start so"
        hint = f'{suggestion_hint(prefix)}: a path matches as a prefix without "*"'
        if not prefix.endswith("/"):
            hint += f"; to match longer names too, {suggestion_hint(f'~^{re.escape(prefix)}')}"
        return hint
    start = "^" if text.startswith("/") else ""
    # Like a prefix, a pattern for a directory must cover everything below it.
    end = "" if text.endswith(("/", "*")) else "$" if "." in text.rpartition("/")[2] else "(/|$)"
    pattern = re.sub(r"(?:\\\*){2,}", ".*", re.escape(text.strip("*")))
    pattern = re.sub(r"\\\*", "[^/]*", pattern)
    pattern = re.sub(  # `{jpg,png}`
        r"\\\{([^{},]*,[^{}]*)\\\}", lambda one: f"({one[1].replace(',', '|')})", pattern
    )
    return f"{suggestion_hint(f'~{start}{pattern}{end}')}, which is a regular expression"


class Location(ValueType):
    """The fixed redirect target of a `respond` route."""

    sent_to_clients = True

    def parse(self, value: object) -> str:
        """Accept a literal URL or path, rejecting placeholders such as `{host}` and `$uri`."""
        text = self.require_str(value)
        if not text or not text.isascii() or not text.isprintable():
            raise value_error(f"{quote_value(text)} is not a valid redirect location")
        placeholder = _PLACEHOLDER.search(text)
        if placeholder is not None:
            raise value_error(
                f"placeholders such as {placeholder[0]} are not supported in location",
                'use the redirect plugin: { use = "redirect", to = "https://{host}{path}?{query}" }',
            )
        if url := intended_url(text):
            raise value_error(
                f"{quote_value(text)} has no scheme, so browsers would take it for a path on this site",
                f"{suggestion_hint(url)}, or {quote_value(f'./{text}')} for a relative path",
            )
        return text


class Method(ValueType):
    """An HTTP method that the proxy forwards. Methods are case-sensitive."""

    description = 'HTTP method, such as "GET"'

    def parse(self, value: object) -> str:
        """Accept any token except obvious typos, because methods are extensible."""
        text = self.require_str(value)
        if text.upper() in ANY_METHOD:
            raise value_error(
                f"{quote_value(text)} is not an HTTP method", "omit method to match all methods"
            )
        letters = "".join(sorted(text.upper()))
        guess = METHODS.get(closest_match(letters, METHODS, cutoff=0.85))
        if text == guess:
            return text
        is_pattern = not set(text).isdisjoint("*|!~^$")  # Valid in a token, but in no real method.
        if guess or is_pattern or text in FORBIDDEN_METHODS or TOKEN.fullmatch(text) is None:
            hint = suggestion_hint(guess) if guess and not text.startswith("!") else ""
            if len(items := re.findall(r"[A-Z]+", text.upper())) > 1 and "-" not in text:
                hint = _suggest_list(items)
            raise value_error(f"{quote_value(text)} is not a supported HTTP method", hint)
        return text

    def schema(self) -> dict[str, Any]:
        return enum_or_other_schema(METHODS.values(), {"type": "string", "pattern": f"^{TOKEN.pattern}$"})


class Network(ValueType):
    """A set of client addresses: a CIDR network, an IP address, or "unix"."""

    description = 'network, such as "10.0.0.0/8"'

    def parse(self, value: object) -> str:
        """Return a network in canonical form, or "unix"."""
        text = self.require_str(value)
        if text == "unix":
            return text
        try:
            return str(unmap_ipv4_network(ip_network(text)))
        except ValueError as error:
            hint = _network_hint(text)
            if "host bits" in str(error):
                guess = unmap_ipv4_network(ip_network(text, strict=False))
                hint = f"{suggestion_hint(str(guess))}, or a single address without a prefix length"
            raise value_error(f"{quote_value(text)} is not a network", hint) from None

    def schema(self) -> dict[str, Any]:
        return enum_or_other_schema(("unix",), {"type": "string", "pattern": "^[0-9A-Fa-f]*[.:]"})


def _network_hint(text: str) -> str:
    """Say what to write instead of a list in one string, or a name that another proxy gives to networks."""
    if len(items := text.replace(",", " ").split()) > 1:
        return 'write a list with one string for each network, such as ["10.0.0.0/8", "192.0.2.1"]'
    match "".join(items).lower():
        case "all" | "any" | "*":
            return "list the networks by address; where allow is set, it already denies all other clients"
        case "private_ranges":
            return 'list the networks that you use, such as ["10.0.0.0/8", "192.168.0.0/16"]'
        case "cloudflare" | "cloudfront":
            return "download the CDN's networks to a file, and name it in a listener's trusted_proxies_file"
        case _:
            return 'write an IP address or a network, such as "10.0.0.0/8"'


class ClaimValues(ValueType):
    """The allowed values of each claim. A nested table stands for a nested claim."""

    description = 'table of claims and their allowed values, such as { groups = ["admins"] }'

    def parse(self, value: object) -> dict[str, Any]:
        """Return the table with a list of strings for each claim."""
        if not isinstance(value, dict):
            raise value_error("this value must be a table", 'name a claim, as in allow.groups = "admins"')
        return {name: self._parse_claim(each, (name,)) for name, each in value.items()}

    def _parse_claim(self, value: object, at: tuple[str, ...]) -> dict[str, Any] | list[str]:
        if not at[-1]:
            raise value_error("the name of a claim must not be empty", "remove it", at)
        if len(at) > CLAIM_DEPTH_MAX:
            raise value_error(f"a claim can be nested at most {CLAIM_DEPTH_MAX} levels deep", "", at)
        if value in ([], {}):
            raise value_error(f"{'.'.join(at)} must list a value, or no user could meet the rule", "", at)
        if isinstance(value, dict):
            return {name: self._parse_claim(each, (*at, name)) for name, each in value.items()}
        values = value if isinstance(value, list) else [value]
        if not all(isinstance(each, str | int) and each != "" for each in values):
            message = "an allowed value must be a string that is not empty, an integer or a boolean"
            raise value_error(message, 'to allow any value, write "*"', at)
        return [each if isinstance(each, str) else json.dumps(each) for each in values]

    def schema(self) -> dict[str, Any]:
        values = {"type": ["string", "integer", "boolean", "array", "object"]}
        return {"type": "object", "additionalProperties": values}


class UpgradeProtocolName(ValueType):
    """A protocol name for the Upgrade header, in lower case."""

    description = 'protocol, such as "websocket"'

    def parse(self, value: object) -> str:
        """Accept a token other than h2c, which would bypass routing, limits and logging."""
        text = self.require_str(value).lower()
        if text == "h2c":
            raise value_error(
                'upgrades to "h2c" are not supported',
                "requests on the upgraded connection would bypass routing",
            )
        if "*" in text:
            raise value_error(f'"*" is not a wildcard in {quote_value(text)}', "list each protocol")
        if not all(map(TOKEN.fullmatch, text.split("/", 1))):
            raise value_error(f"{quote_value(text)} is not a valid protocol name", 'for example "websocket"')
        return text


class HeaderName(ValueType):
    """A header name, lowercased for comparison."""

    allow_star: bool = False  # Accept "*" on its own, which has a meaning in CORS headers.
    description = "header name"

    def parse(self, value: object) -> str:
        """Accept an HTTP token and lowercase it."""
        text = self.require_str(value)
        if not TOKEN.fullmatch(text):
            raise value_error(f"{quote_value(text)} is not a valid header name")
        if "*" in text and not (self.allow_star and text == "*"):
            raise value_error(f'"*" is not a wildcard in {quote_value(text)}', "list each header by name")
        return text.lower()


class CookieOrQueryNamePattern(ValueType):
    """The name of a cookie or query parameter (`kind`), or a prefix of names followed by `*`."""

    kind: str
    description = 'name, or prefix followed by "*"'

    def parse(self, value: object) -> str:
        """Accept a name as it appears in a request, rejecting lists and regular expressions."""
        text = self.require_str(value)
        if not _NAME_PATTERN.fullmatch(text) or text.endswith(".*"):
            raise value_error(
                f"{quote_value(text)} is not a valid {self.kind} name",
                'write each name as a separate item; a "*" at the end matches any suffix, as in "utm_*"',
            )
        return text


class Rate(ValueType):
    """A rate of events, such as `100/s`."""

    description = 'rate, such as "100/s" or "30/m"'

    def parse(self, value: object) -> float:
        """Parse a rate and return it in events per second."""
        if is_number(value):
            raise value_error(f"{quote_value(value)} has no unit", f'write "{value}/s"')
        text = self.require_str(value)
        found = _RATE.fullmatch(text.replace(" ", ""))
        if found is None or not float(found[1]):
            hint = 'for example "100/s", "30/m" or "5000/h"'
            if guess := _LOOSE_RATE.fullmatch(text.lower()):
                hint = suggestion_hint(f"{guess[1]}/{guess[2]}")
            raise value_error(f"{quote_value(text)} is not a rate", hint)
        if not 1 / NUMBER_MAX <= float(found[1]) <= NUMBER_MAX:
            raise value_error(f"{quote_value(text)} is out of range", 'for example "100/s"')
        return float(found[1]) / _RATE_SECONDS[found[2][0]]

    def serialize(self, value: float) -> str:
        """Format the rate in the unit that gives the shortest text."""
        exact = [f"{value * seconds:.12g}/{unit}" for unit, seconds in _RATE_SECONDS.items()]
        return min(exact, key=len)

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": r"^\d+(\.\d+)? */ *(s|sec|second|m|min|minute|h|hour|d|day)$"}


class Number(ValueType):
    """Any number."""

    description = "number"

    def parse(self, value: object) -> float:
        """Accept a number within ±NUMBER_MAX, which excludes NaN and infinity."""
        if not is_number(value) or not -NUMBER_MAX <= value <= NUMBER_MAX:  # type: ignore[operator]
            raise value_error(f"{quote_value(value)} is not a number")
        return float(value)  # type: ignore[arg-type]

    def schema(self) -> dict[str, Any]:
        return {"type": "number"}


class LoadFactor(Number):
    """A multiple of a backend's fair share of the load, or 0 for no bound."""

    description = f"number, 1 to {LOAD_FACTOR_MAX}, or 0"

    def parse(self, value: object) -> float:
        """Reject a factor below 1, with which the backends together could not take all requests."""
        factor = Number.parse(self, value)
        if factor and not 1 <= factor <= LOAD_FACTOR_MAX:
            raise value_error(
                f"{quote_value(value)} is out of range",
                f"it must be between 1 and {LOAD_FACTOR_MAX}; for 125% of the fair share, write 1.25",
            )
        return factor

    def schema(self) -> dict[str, Any]:
        return {"anyOf": [{"const": 0}, {"type": "number", "minimum": 1, "maximum": LOAD_FACTOR_MAX}]}


class StatusCodeRanges(ValueType):
    """A comma-separated list of status codes and ranges."""

    description = 'status codes, such as "200-399" or "200,204"'

    def parse(self, value: object) -> str:
        """Parse the list. A single status may be an integer."""
        value = whole_float_to_int(value)
        text = str(value) if isinstance(value, int) else self.require_str(value)
        for part in text.split(","):
            found = _STATUSES.fullmatch(part.strip())
            if found is None or not 100 <= int(found[1]) <= int(found[2] or found[1]) <= 599:
                guess = re.sub(r"\b([1-5])xx\b", r"\g<1>00-\g<1>99", text.lower())
                hint = suggestion_hint(guess) if guess != text else 'for example "200-399"'
                raise value_error(f"{quote_value(part.strip())} is not a status code or range", hint)
        return text.replace(" ", "")

    def schema(self) -> dict[str, Any]:
        part = r" *[1-5]\d\d(-[1-5]\d\d)? *"
        return {"anyOf": [{"type": "string", "pattern": f"^{part}(,{part})*$"}, Integer(100, 599).schema()]}


class ErrorStatus(ValueType):
    """An error status code, used as a table key."""

    description = 'status code, such as "502"'

    def parse(self, value: object) -> str:
        """Accept 400 to 599."""
        text = self.require_str(value)
        if re.fullmatch(r"[45][0-9][0-9]", text) is None:
            raise value_error(
                f"{quote_value(text)} is not an error status code", "it must be between 400 and 599"
            )
        if int(text) == NO_RESPONSE:
            raise value_error(f"status {text} sends no response, so it cannot have a page", "remove it")
        return text

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": "^[45][0-9][0-9]$"}


class HostHeader(ValueType):
    """The value of a Host header: a name or an IP address, with an optional port."""

    description = 'host, such as "app.example.com"'

    def parse(self, value: object) -> str:
        """Accept a host as a client would send it (RFC 9110 7.2)."""
        text = self.require_str(value)
        found = _HOST_AND_PORT.fullmatch(text)
        if found is None or not is_host_name_or_ip(found[1] or found[2]):
            raise value_error(f"{quote_value(text)} is not a host", 'for example "app.example.com"')
        return text


class BackendHostHeader(HostHeader):
    """The Host header for backends: `preserve`, `backend`, or a name with an optional port."""

    description = '"preserve", "backend" or a host name'

    def schema(self) -> dict[str, Any]:
        return enum_or_other_schema(("preserve", "backend"), {"type": "string", "pattern": r"^[\w.:\[\]-]+$"})


class HostPattern(ValueType):
    """A route's host: a name, an IP address, or a wildcard such as `*.example.com`."""

    description = 'host, such as "api.example.com" or "*.example.com"'

    def parse(self, value: object) -> str:
        """Parse a host without a port, and lowercase it."""
        text = self.require_str(value).lower()
        if text in {"*", "_", ""}:
            raise value_error(f"{quote_value(text)} is not a host", "omit host to match all hosts")
        if not text.isascii():
            raise value_error(f"{quote_value(text)} is not ASCII", "use its Punycode (xn--) form")
        if text.startswith("[") and text.endswith("]"):
            with suppress(ValueError):
                return f"[{IPv6Address(text[1:-1])}]"
            raise value_error(
                f"{quote_value(text)} is in brackets but is not an IPv6 address, so no request matches it",
                "" if ":" in text else _suggest_hosts(text[1:-1]),
            )
        if not is_host_name(text.removeprefix("*.")) and not re.fullmatch(r"[0-9]+(\.[0-9]+)*\.?", text):
            hint = _suggest_hosts(text)
            if text.endswith(".*") or text.startswith("~"):
                hint = (
                    'a wildcard is allowed only at the start, as in "*.example.com"; you can also'
                    " list several hosts"
                )
            raise value_error(f"{quote_value(text)} is not a host", hint)
        return text.removesuffix(".")


def _suggest_hosts(text: str) -> str:
    """Suggest the hosts contained in a URL, a delimited string or a Traefik rule."""
    hosts = []
    for word in re.findall(r"`([^`]+)`", text) or re.findall(r"[^\s,|]+", text):
        site = re.sub(r"^(?:[a-z]*:)?//", "", word)
        host, port = re.fullmatch(r"([^/?#]*?)(:\d*)?(?:[/?#].*)?", site).groups()  # type: ignore[union-attr]
        if ":" in host and not host.startswith("["):
            if re.search(r"[^0-9a-f:.]", host):
                return ""
            host, port = f"[{host}{port or ''}]", ""
        hosts += [host[1:], f"*{host}"] if host.startswith(".") else [host]
    if len(hosts) != 1:
        return _suggest_list(hosts) if hosts else ""
    rest = text.partition("://")[2] or text
    return suggestion_hint(hosts[0]) + (
        "; put the rest of the URL in path"
        if "/" in rest.rstrip("/")
        else "; the port is ignored when matching hosts"
        if ":" in rest and not hosts[0].startswith("[")
        else ""
    )


def _suggest_list(values: list[str]) -> str:
    return f"write [{', '.join(json.dumps(each) for each in values)}]"


class RequestHashKey(ValueType):
    """A request attribute for hashing or splitting: a keyword, or a named value from one of `sources`."""

    keywords: tuple[str, ...]
    sources: tuple[str, ...] = ("header", "cookie")
    description = 'request attribute, such as "client_ip", "header:NAME" or "cookie:NAME"'

    def parse(self, value: object) -> str:
        """Accept a keyword from `keywords`, or `SOURCE:NAME`."""
        text = self.require_str(value)
        if text in self.keywords:
            return text
        source, _, name = text.partition(":")
        if source not in self.sources:
            known = [*self.keywords, *(f"{each}:NAME" for each in self.sources)]
            raise value_error(
                f"{quote_value(text)} is not one of {', '.join(known)}", did_you_mean(text, known)
            )
        if not TOKEN.fullmatch(name):
            raise value_error(
                f"{quote_value(name)} is not a valid {source} name", f'for example "{source}:session"'
            )
        return f"header:{name.lower()}" if source == "header" else text

    def schema(self) -> dict[str, Any]:
        return enum_or_other_schema(
            self.keywords, {"type": "string", "pattern": f"^({'|'.join(self.sources)}):{TOKEN.pattern}$"}
        )
