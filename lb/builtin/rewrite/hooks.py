"""The request hook of the `rewrite` plugin. `lb.http.rewriting` has the rules."""

import re
from typing import Final

from lb.http.reply import Reply
from lb.http.rewriting import PathRewriteRule
from lb.plugin.api import reply
from lb.plugin.message_state import RequestState, query_of, search_path, set_target

_PARENT_SEGMENT: Final = re.compile(r"/(?:\.|%2[Ee]){2}(?![^/])")
_INVALID_PATH: Final = "400 Bad Request: the rewritten path is invalid\n"


class TargetRewriter:
    """Applies `rule` to requests. `to` is the plugin's setting, from which the rule was made."""

    def __init__(self, rule: PathRewriteRule, to: str | None) -> None:
        self._rule = rule
        self._own_parent_segments = _count_parent_segments(to or rule.add)

    def on_request(self, req: RequestState) -> Reply | None:
        """Rewrite the target. Return 400 if the client's path gives an invalid one."""
        if not (req.new_target or req._head.target).startswith(b"/"):
            return None  # OPTIONS *
        new = self._new_target(req)
        if new is None:
            return None
        # A group can turn the client's text into `..`, which would leave the directory that `to` names.
        if _count_parent_segments(new) > self._own_parent_segments:
            return reply(400, body=_INVALID_PATH)
        try:
            set_target(req, new)
        except ValueError:
            return reply(400, body=_INVALID_PATH)
        return None

    def _new_target(self, req: RequestState) -> str | None:
        # Rules match the normalised path, as routing does, so /%61pi or /x/../api cannot bypass them.
        rule = self._rule
        return search_path(req, lambda path: rule.rewrite_target(path, query_of(req)))


def _count_parent_segments(target: str) -> int:
    if "/." not in target and "/%2" not in target:
        return 0
    return len(_PARENT_SEGMENT.findall(target.partition("?")[0]))
