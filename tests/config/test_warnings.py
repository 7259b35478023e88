"""The replacement that an error suggests is valid and has the intended meaning."""

import re

import pytest

from config.harness import ConfigDir

FILE = {
    "listener.web.address": '":8080"',
    "listener.web.timeouts.idle": '"75s"',
    "listener.web.trusted_proxies": '["10.0.0.0/8"]',
    "route.r.host": '"a.example"',
    "route.r.path": '"/"',
    "route.r.method": '["GET"]',
    "route.r.body_max": '"1MiB"',
    "route.r.upstream": '"app"',
    "upstream.app.backends": '["127.0.0.1:9"]',
    "upstream.app.panic_threshold": '"30%"',
    "upstream.app.health.path": '"/healthz"',
    "upstream.app.health.expect": '"200"',
}
HOST, PATH, METHOD = "route.r.host", "route.r.path", "route.r.method"
LISTEN, BACKEND = "listener.web.address", "upstream.app.backends"
IDLE, BODY, PANIC = "listener.web.timeouts.idle", "route.r.body_max", "upstream.app.panic_threshold"
CHECK, EXPECT = "upstream.app.health.path", "upstream.app.health.expect"
TRUSTED = "listener.web.trusted_proxies"


def file_with(key: str, value: str) -> str:
    return "\n".join(f"{each} = {setting}" for each, setting in {**FILE, key: value}.items())


@pytest.mark.parametrize(
    ("key", "slip", "meant"),
    [
        (HOST, '"https://a.example"', '"a.example"'),
        (HOST, '"http://a.example:8080/shop"', '"a.example"'),
        (HOST, '"a.example/"', '"a.example"'),
        (HOST, '"*.a.example:443"', '"*.a.example"'),
        (HOST, '"https://a.example, b.example"', '["a.example", "b.example"]'),
        (HOST, '".a.example"', '["a.example", "*.a.example"]'),
        (HOST, '"Host(`a.example`) || Host(`b.example`)"', '["a.example", "b.example"]'),
        (HOST, '"::1"', '"[::1]"'),
        (HOST, '"a*.example"', ""),
        (HOST, '"a_$.example"', ""),
        (HOST, '"HostRegexp(`.+`)"', ""),
        (HOST, '"Host:a.example"', ""),
        (HOST, '"http://"', ""),
        (HOST, '"//a.example"', '"a.example"'),
        (PATH, '"*.php"', r'"~\\.php$"'),
        (PATH, '"^/api"', '"~^/api"'),
        (PATH, '"!~ /x"', ""),
        (PATH, '"PathPrefix(`/api`)"', '"/api"'),
        (PATH, '"Host(`a.example`) && Path(`/x`)"', '"=/x"'),
        (PATH, '"/api, /v1"', '["/api", "/v1"]'),
        (PATH, '" /api "', '"/api"'),
        (PATH, '"./api"', '"/api"'),
        (PATH, '"*.{jpg,png}"', r'"~\\.(jpg|png)$"'),
        (PATH, '"/a/**/b"', '"~^/a/.*/b(/|$)"'),
        (PATH, r'"~*\\.php$"', r'"~(?i)\\.php$"'),
        (PATH, r'"~ \\.php$"', r'"~\\.php$"'),
        (PATH, '"~* ("', ""),
        (PATH, '"/v1/*"', '"/v1/"'),
        (PATH, '"/v1/**"', '"/v1/"'),
        (PATH, '"v1/*"', '"/v1/"'),
        (PATH, '"/v1/*/x.y"', r'"~^/v1/[^/]*/x\\.y$"'),
        (PATH, '"https://a.example/shop"', '"/shop"'),
        (PATH, '"https://a.example"', '"/"'),
        (PATH, '"/a b"', '"/a%20b"'),
        (PATH, '"/shop?x=1"', '"/shop"'),
        (CHECK, '"GET /up"', '"/up"'),
        (CHECK, '"http://10.0.0.1:80/up"', '"/up"'),
        (METHOD, '"get"', '"GET"'),
        (METHOD, '"get,post"', '["GET", "POST"]'),
        (METHOD, '"!GET"', ""),
        (METHOD, '"GET,POST"', '["GET", "POST"]'),
        (LISTEN, '"/run/x.sock"', '"unix:/run/x.sock"'),
        (LISTEN, '"8080/tcp"', '":8080"'),
        (LISTEN, "8080", '":8080"'),
        (LISTEN, '"443 ssl http2"', '":443"'),
        (LISTEN, '"http://0.0.0.0:80"', '"0.0.0.0:80"'),
        (LISTEN, '"http://*:80/"', '":80"'),
        (LISTEN, '"80,443"', ""),
        (LISTEN, '"unix:x.sock"', ""),
        (LISTEN, '"0.0.0.0:http"', ""),
        (BACKEND, '["/run/app.sock"]', '"unix:/run/app.sock"'),
        (BACKEND, '["unix:./app.sock"]', ""),
        (BACKEND, "[8080]", '"127.0.0.1:8080"'),
        (BACKEND, '["http://10.0.0.1:80/app"]', '"10.0.0.1:80"'),
        (BACKEND, '["wss://app.example"]', '"https://app.example:443"'),
        (BACKEND, '["fastcgi://127.0.0.1:9000"]', ""),
        (BACKEND, '["10.0.0.0/24"]', ""),
        (BACKEND, '["//app.example"]', '"app.example:80"'),
        (BACKEND, '["_http._tcp.app.example"]', '"srv://_http._tcp.app.example"'),
        (IDLE, "5", '"5s"'),
        (IDLE, "-5", ""),
        (IDLE, '"2 min"', '"2m"'),
        (IDLE, '"1 hour 30 minutes"', '"1h30m"'),
        (IDLE, '"1h30"', ""),
        (IDLE, '"5 weeks"', ""),
        (BODY, '"10m"', '"10MiB"'),
        (BODY, "-1", ""),
        (PANIC, "0.5", '"50%"'),
        (PANIC, "1.0", '"100%"'),
        (PANIC, "1e-12", ""),
        (EXPECT, '"2xx,3xx"', '"200-299,300-399"'),
        (TRUSTED, '["10.0.0.7/24"]', '"10.0.0.0/24"'),
        (TRUSTED, '["::ffff:10.0.0.7/120"]', '"10.0.0.0/24"'),
    ],
)
def test_suggested_replacement_is_valid(workdir: ConfigDir, key: str, slip: str, meant: str) -> None:
    [problem] = workdir.errors(file_with(key, slip))

    advice = re.match(r'write (\[.*?\]|"(?:[^"\\]|\\.)*")', problem.hint)

    assert (advice[1] if advice else "") == meant
    if advice:
        workdir.load(file_with(key, advice[1]))
