#!/usr/bin/env bash
# Bottle 0.13.5
#
# Expected: An application finds its cookie among those that a browser sends, regardless of what the
# others contain.
# Actual: Bottle parses cookies with Python's http.cookies, which stops at the first value that it
# rejects. A JSON value loses the cookies after it, and a value with a space loses all cookies.
#
#   session=abc                                  -> {'session': 'abc'}
#   session=abc; prefs={"a":1}; theme=dark       -> {'session': 'abc'}
#   session=abc; city=New York; theme=dark       -> {}
#
# Behind a proxy: Services that share a host also share its cookies. A cookie set by one service or
# by an analytics script logs some users out of another service until they clear their cookies.
# Django, Flask, Starlette, Tornado and aiohttp find the session in all three cases.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq bottle==0.13.5

"$work/venv/bin/python" <<'ASK'
import sys

import bottle

found = []
for cookies in (
    "session=abc",
    'session=abc; prefs={"a":1}; theme=dark',
    "session=abc; city=New York; theme=dark",
):
    found.append(dict(bottle.BaseRequest({"HTTP_COOKIE": cookies}).cookies))
    print(f"{cookies:<44} -> {found[-1]}")
sys.exit(found != [{"session": "abc"}, {"session": "abc"}, {}])
ASK
