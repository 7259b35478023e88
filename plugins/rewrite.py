"""Rewrites the path or the Host header before a request is forwarded."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from lb.plugin import Plugin, Reply, Request, UrlPath, option, reply

_SLASHES: Final = re.compile(r"^/{2,}")  # Some servers read //x as a host.


class Rewrite(Plugin["Rewrite.Config"]):
    """Rewrites the forwarded request. The route is still chosen by the original path."""

    name = "rewrite"

    @dataclass
    class Config:
        """The settings of this plugin."""

        strip_prefix: UrlPath | None = option(
            "Path prefix to remove. It must consist of whole segments.", None
        )
        add_prefix: UrlPath | None = option("Path prefix to add.", None)
        match: str | None = option(
            "Regular expression that is matched against the normalised path and the query.", None
        )
        to: str | None = option(
            "Replacement for the whole path and query. It can use groups such as \\1.", None
        )
        host: str | None = option("Host header to send, if the upstream preserves the Host header.", None)

        def __post_init__(self) -> None:
            if (self.match is None) != (self.to is None):
                raise ValueError("`match` and `to` must be set together")
            if self.match is not None and (self.strip_prefix is not None or self.add_prefix is not None):
                raise ValueError(
                    "`match` cannot be combined with strip_prefix or add_prefix; remove those settings"
                )
            if not (self.match or self.strip_prefix or self.add_prefix or self.host):
                raise ValueError("no rewrite is configured; set strip_prefix, add_prefix, match or host")
            try:
                pattern = re.compile(self.match or "")
                pattern.sub(self.to or "", "")
            except (re.error, IndexError) as error:
                raise ValueError(f"`match` is not a regular expression: {error}") from None
            if self.to is not None and self.to[:1] not in ("/", "\\"):
                raise ValueError(f'`to` must start with a slash; write "/{self.to}"')
            if self.host is not None and not re.fullmatch(r"[A-Za-z0-9._~:\[\]-]+", self.host):
                raise ValueError(f"{self.host!r} is not a valid host")

    def start(self) -> None:
        """Compile the pattern and normalise the prefixes."""
        config = self.config
        self._pattern = re.compile(config.match) if config.match is not None else None
        self._to = config.to or ""
        # Normalised paths have upper-case escapes.
        strip = re.sub(r"%..", lambda escape: escape[0].upper(), config.strip_prefix or "")
        self._strip = strip.rstrip("/")
        self._add = (config.add_prefix or "").rstrip("/")

    def on_request(self, req: Request) -> Reply | None:
        """
        Rewrite the host and the target. Return 400 if the client's path gives an invalid target.
        """
        if self.config.host is not None:
            req.set_host(self.config.host)
        if not req.target.startswith("/"):
            return None  # OPTIONS *
        new = self._rewrite_target((req.path_with_params, req.path), req.query)
        if new is not None:
            try:
                req.rewrite(_SLASHES.sub("/", new))
            except ValueError:
                return reply(400, body="400 Bad Request: the rewritten path is invalid\n")
        return None

    def _rewrite_target(self, paths: tuple[str, str], query: str) -> str | None:
        """
        Return the rewritten target, or None if no rule applies.

        Rules match the normalised path, as routing does, so /%61pi or /x/../api cannot bypass them.
        `paths` holds that path with and without parameters. The second form catches /api;x, and
        parameters are dropped only if the first form does not match.
        """
        tail = f"?{query}" if query else ""
        prefix = self._strip
        for path in paths:
            if self._pattern is not None:
                found = self._pattern.search(path + tail)
                if found is not None:
                    return found.expand(self._to)
            elif prefix and (path == prefix or path.startswith(prefix + "/")):
                return (self._add + path[len(prefix) :] or "/") + tail
        return self._add + paths[0] + tail if self._add else None
