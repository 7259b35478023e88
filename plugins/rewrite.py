"""Rewrites the path or the Host header of a request, and the URLs in its response."""

import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

from lb.builtin.rewrite.hooks import TargetRewriter
from lb.http.regex import compile_regex
from lb.http.rewriting import CLIENT_QUERY, PathRewriteRule, is_below
from lb.plugin import Context, Plugin, Reply, Request, Response, SettingError, UrlPath, option
from lb.plugin.external import normalise_setting_path
from lb.plugin.setting_checks import reject_dollar_variables
from lb.support.regex_typos import reject_regex_typos
from lb.traits import PluginTraits

_URL: Final = re.compile(r"((?:https?:)?//([^/?#]*))?([^?#]*)(.*)", re.IGNORECASE | re.DOTALL)
_REFRESH: Final = re.compile(r"""([^=]*=[ \t]*+['"]?+)([^'"]*)(.*)""", re.DOTALL)  # 5; url=/next
_COOKIE_PATH: Final = re.compile(r"(;[ \t]*+path[ \t]*+=[ \t]*+)(/[^; \t]*)", re.IGNORECASE)


def _without_default_port(authority: str) -> str:
    return authority.lower().removesuffix(":80").removesuffix(":443")


@dataclass(frozen=True, slots=True)
class _ReverseMapping:
    """
    Converts the backend's URLs to the client's URLs, for one request.

    Attributes:
        host: The host that the client requested.
        public: The prefix that was stripped from the request's path, or "".
        internal: The prefix that was added to it, or "".
        nested: The backend's own path starts with `public` too, as in a request for /admin/admin/.
        requested: The path that the client requested.
        scheme: The scheme that the client used.
    """

    host: str
    public: str
    internal: str
    nested: bool
    requested: str
    scheme: str

    def path(self, path: str) -> str:
        """Return the client's path for an absolute path of the backend."""
        if not is_below(path, self.internal):
            return path
        if self.public and not self.internal and not self.nested and is_below(path, self.public):
            return path  # The application knows its public prefix, and has added it.
        # Browsers read a path that starts with two slashes, or with a slash and a backslash, as a host.
        return "/" + (self.public + path[len(self.internal) :]).lstrip("/\\\t")

    def url(self, url: str, backend_hosts: set[str]) -> str:
        """Return the client's URL. Relative references and URLs of other sites do not change."""
        parts = _URL.fullmatch(url)
        assert parts is not None, "internal error: the pattern matches every string"
        origin, authority, path, rest = parts.groups("")
        if not origin and path == self.requested + "/":
            return url  # Static files redirect a directory with the client's own path.
        if origin and _without_default_port(authority) != self.host:
            if _without_default_port(authority) not in backend_hosts:
                return url
            # The client cannot reach the backend's own address. Without one, it reuses the request's.
            return "/" + self.path(path or "/").lstrip("/\\\t") + rest
        if self.scheme == "https" and origin.lower().startswith("http:"):
            origin = f"https://{self.host}"  # The backend has seen only plain HTTP.
        return origin + self.path(path or "/") + rest if origin or path[:1] == "/" else url

    def cookie(self, cookie: str) -> str:
        """Return a Set-Cookie value with the client's path. The path of a `__Host-` cookie must be /."""
        return cookie if cookie[:7].lower() == "__host-" else _COOKIE_PATH.sub(self._cookie_path, cookie)

    def _cookie_path(self, attribute: re.Match[str]) -> str:
        covers_all = is_below(self.internal, attribute[2].rstrip("/"))
        # Without a trailing slash, the cookie is also sent to the prefix itself (RFC 6265 5.1.4).
        return attribute[1] + ((self.public or "/") if covers_all else self.path(attribute[2]))


class Rewrite(Plugin["Rewrite.Config"]):
    """Rewrites the forwarded request. The route is still chosen by the original path."""

    name = "rewrite"
    traits = PluginTraits(access="none", grants_by_path=False, rewrites_path=True)

    @dataclass
    class Config:
        """The settings of this plugin."""

        strip_prefix: UrlPath | None = option(
            "Path prefix to remove. It must consist of whole segments.", None
        )
        add_prefix: UrlPath | None = option("Path prefix to add.", None)
        match: str | None = option(
            "Regular expression that is matched against the normalised path, without the query.", None
        )
        to: str | None = option(
            "Replacement for the whole path. It can use groups such as \\1. Text after a question mark"
            " replaces the query, and {query} there stands for the request's own parameters.",
            None,
        )
        host: str | None = option("Host header to send, if the upstream preserves the Host header.", None)
        redirects: bool = option(
            "Reverse the rewrite in the response's Location, Content-Location and Refresh headers, and"
            " change the site's own `http://` URLs there to `https://` for HTTPS clients.",
            False,
        )
        cookie_path: bool = option("Reverse the prefix change in the Path of each Set-Cookie header.", False)

        def __post_init__(self) -> None:
            if (self.match is None) != (self.to is None):
                raise SettingError(("match", "to"), "`match` and `to` must be set together")
            if self.match is not None and (self.strip_prefix is not None or self.add_prefix is not None):
                raise SettingError(
                    ("match", "strip_prefix", "add_prefix"),
                    "`match` cannot be combined with strip_prefix or add_prefix; remove those settings",
                )
            if not (self.match or self.strip_prefix or self.add_prefix or self.host or self.redirects):
                raise ValueError(
                    "no rewrite is configured; set strip_prefix, add_prefix, match, host or redirects"
                )
            if self.match is not None:
                _check_match(self.match, self.to or "")
            if self.to is not None and self.to[:1] not in ("/", "\\"):
                raise SettingError("to", f'`to` must start with a slash; write "/{self.to}"')
            self._check_paths()
            if self.host is not None and not re.fullmatch(r"[A-Za-z0-9._~:\[\]-]{1,255}", self.host):
                raise SettingError("host", f"host: {self.host!r} is not a valid host")
            if self.match is not None and (self.redirects or self.cookie_path):
                raise SettingError(
                    ("redirects", "cookie_path", "match"),
                    "redirects and cookie_path cannot reverse a regular expression; use strip_prefix and"
                    " add_prefix instead of `match`",
                )
            if self.cookie_path and not (self.strip_prefix or self.add_prefix):
                raise SettingError(
                    ("cookie_path", "strip_prefix", "add_prefix"),
                    "cookie_path has no effect without strip_prefix or add_prefix",
                )

        def _check_paths(self) -> None:
            if self.to is not None:
                _check_replacement(self.to)
            if self.strip_prefix is not None:
                normalise_setting_path("strip_prefix", self.strip_prefix)
            if self.add_prefix is not None:
                normalise_setting_path("add_prefix", self.add_prefix)

    def __init__(self, config: Rewrite.Config, ctx: Context) -> None:
        super().__init__(config, ctx)
        if config.redirects or config.cookie_path:
            # A route that has no response hook forwards its responses faster.
            self.on_response = self._rewrite_response

    def start(self) -> None:
        """Compile the pattern and normalise the prefixes."""
        config = self.config
        self._rule = PathRewriteRule(config.strip_prefix, config.add_prefix, config.match, config.to)
        self._state_key = f"rewrite:{self.ctx.config_path}"
        self._rewriter = TargetRewriter(self._rule, config.to)
        is_reversed = config.redirects or config.cookie_path
        changes_only_target = config.host is None and not is_reversed
        self.on_request = self._rewriter.on_request if changes_only_target else self._rewrite_request

    def _rewrite_request(self, req: Request) -> Reply | None:
        """The `on_request` hook, if `host`, `redirects` or `cookie_path` is set."""
        if self.config.redirects or self.config.cookie_path:
            req.state[self._state_key] = self._reverse_mapping(req)
        if self.config.host is not None:
            req.set_host(self.config.host)
        return self._rewriter.on_request(req)

    def _reverse_mapping(self, req: Request) -> _ReverseMapping:
        """Record how a request is about to be rewritten."""
        rule = self._rule
        stripped = is_below(req.path_with_params, rule.strip) or is_below(req.path, rule.strip)
        public = rule.strip if stripped else ""
        nested = is_below(req.path[len(public) :], public)
        host = _without_default_port(req.public_host)
        return _ReverseMapping(host, public, rule.add, nested, req.path, req.scheme)

    def _rewrite_response(self, req: Request, res: Response) -> None:
        """The `on_response` hook, if `redirects` or `cookie_path` is set."""
        mapping: _ReverseMapping | None = req.state.get(self._state_key)
        if mapping is None:
            return
        headers = res.headers
        if self.config.redirects:
            sent = req._origin.sent_host().decode("latin-1")
            names = (req.host, sent, res.backend, res.endpoint.rpartition(" ")[2])
            hosts = {_without_default_port(name.removeprefix("https://")) for name in names if name}
            for name in ("Location", "Content-Location"):
                if url := headers.get(name):
                    headers.set(name, mapping.url(url, hosts))
            if refresh := _REFRESH.fullmatch(headers.get("Refresh") or ""):
                headers.set("Refresh", refresh[1] + mapping.url(refresh[2], hosts) + refresh[3])
        if self.config.cookie_path and (cookies := headers.all("Set-Cookie")):
            headers.remove("Set-Cookie")
            for cookie in cookies:
                headers.append("Set-Cookie", mapping.cookie(cookie))


def _check_match(match: str, to: str) -> None:
    """Raise ValueError if `match` is invalid or expects a query, or if it lacks a group that `to` uses."""
    try:
        compile_regex(match)
        reject_regex_typos(match)
    except ValueError as error:
        raise SettingError("match", f"`match` is not a valid regular expression: {error}") from None
    if any(each in ("\\?", "[?]", "[?&]", "[&?]") for each in re.findall(r"\\.|\[[^][]*\]", match)):
        raise SettingError(
            "match",
            "`match` sees only the path, so its question mark can never match; remove it, because the query"
            " is kept anyway, or select the requests with the route's `query` condition",
        )
    try:
        PathRewriteRule(None, None, match, to)
    except ValueError as error:
        raise SettingError("to", f"to: {error}") from None


def _check_replacement(to: str) -> None:
    """Raise ValueError if `to` has another proxy's placeholders, or cannot be part of a URL."""
    path, _, query = to.partition("?")
    to = "&".join([path, *(each for each in query.split("&") if each != CLIENT_QUERY)])
    if CLIENT_QUERY in to:
        raise SettingError(
            "to", 'to: {query} stands for whole parameters; write it as in "/search?lang=en&{query}"'
        )
    hint = "capture the text in `match`, and refer to the group as \\1"
    reject_dollar_variables("to", to, hint)
    if found := re.search(r"\{[A-Za-z_.]+\}", to):
        raise SettingError("to", f"to: {found[0]} is not replaced with anything; {hint}")
    if found := re.search(r"[^!-~]|#", to):
        raise SettingError(
            "to", f'to: a request target cannot contain {found[0]!r}; write "{quote(found[0])}"'
        )
