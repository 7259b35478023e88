"""Each feature's settings for Accord, and the closest equivalent for nginx and HAProxy."""

from dataclasses import replace

from common.oidc_session import SETTINGS

from proxying.edge_traffic.browser import JWT_SECRET
from proxying.edge_traffic.sessions import toml_lines
from proxying.feature_rows.configs import NGINX_FORWARDING, Feature

ALLOWED_ORIGIN = "https://app.example.com"
_HAPROXY_FORBIDDEN = 'http-request return status 403 content-type text/plain string "403 Forbidden"'
_HAPROXY_JWT = f"""http-request deny unless {{ http_auth_bearer,jwt_verify(HS256,{JWT_SECRET}) -m int 1 }}
http-request set-var(txn.now) date()
http-request deny if {{ http_auth_bearer,jwt_payload_query('$.exp','int'),sub(txn.now) -m int lt 0 }}
http-request set-header x-user %[http_auth_bearer,jwt_payload_query('$.email')]"""


def _peers_rate_limit(accord: str, per_minute: int) -> Feature:
    burst = f"burst={per_minute} nodelay" if per_minute > 1 else ""
    return Feature(
        accord,
        nginx=f"limit_req zone={{name}} {burst}; limit_req_status 429; limit_req_log_level info;",
        nginx_http=f"limit_req_zone $binary_remote_addr zone={{name}}:10m rate={per_minute}r/m;",
        haproxy=f"""stick-table type ip size 200k expire 1h store http_req_rate(1h)
http-request track-sc0 src
http-request return status 429 if {{ sc_http_req_rate(0) gt {per_minute} }}""",
    )


PLAIN = Feature(nginx="", haproxy="")

# Responses that need no backend.

FIXED_REDIRECT = Feature(
    'respond = { status = 301, location = "https://example.com/" }',
    nginx="return 301 https://example.com/;",
    haproxy="http-request redirect code 301 location https://example.com/",
)
DENIED_PATH = Feature('deny = "/items/"', nginx="return 403;", haproxy=_HAPROXY_FORBIDDEN)
ERROR_PAGE = Feature(
    'deny = "/items/"\nerror_pages.403 = "{root}/error.html"',
    nginx="return 403;",
    nginx_server="error_page 403 /error.html; location = /error.html { root {root}; }",
    haproxy="http-request return status 403 content-type text/html file {root}/error.html",
)
REDIRECT = Feature(
    r"""plugins = { use = "redirect", match = '^/items/(\d+)$', to = '/new/\1', status = 301 }""",
    nginx=r"rewrite ^/items/(\d+)$ /new/$1 permanent;",
)
RATE_LIMIT = _peers_rate_limit('plugins = { use = "rate_limit", rate = "1/h" }', 1)
DENIED_ADDRESS = replace(DENIED_PATH, accord='plugins = { use = "ip_filter", allow = "192.0.2.0/24" }')

# Changes to a request or to its response.

CORS = Feature(
    f'plugins = {{ use = "cors", origins = "{ALLOWED_ORIGIN}" }}',
    nginx="""add_header Access-Control-Allow-Origin $allowed; add_header Vary Origin;
if ($request_method = OPTIONS) {
  add_header Access-Control-Allow-Origin $allowed; add_header Vary Origin;
  add_header Access-Control-Allow-Methods PUT; add_header Access-Control-Max-Age 600; return 204; }""",
    nginx_http=f"map $http_origin $allowed {{ {ALLOWED_ORIGIN} $http_origin; }}",
)
STRIP_PREFIX = Feature(
    'plugins = { use = "rewrite", strip_prefix = "/items" }',
    nginx="rewrite ^/items(/.*) $1 break;",
    haproxy=r"http-request replace-path /items(/.*) \1",
)
REWRITE = Feature(
    r"""plugins = { use = "rewrite", match = '^/items/(\d+)$', to = '/item/\1/show' }""",
    nginx=r"rewrite ^/items/(\d+)$ /item/$1/show break;",
    haproxy=r"http-request replace-path ^/items/(\d+)$ /item/\1/show",
)
REQUEST_ID = Feature(
    'plugins = { use = "request_id", format = "uuid" }',
    nginx="proxy_set_header X-Request-ID $request_id; add_header X-Request-ID $request_id;",
)
HEADERS = Feature(
    """plugins.use = "headers"
plugins.request.set.X-Client = "{client}"
plugins.response.set = { Strict-Transport-Security = "max-age=31536000", X-Frame-Options = "DENY" }""",
    nginx="""proxy_set_header X-Client $remote_addr;
add_header Strict-Transport-Security max-age=31536000; add_header X-Frame-Options DENY;""",
    haproxy="""http-request set-header X-Client %[src]
http-response set-header Strict-Transport-Security max-age=31536000
http-response set-header X-Frame-Options DENY""",
)
COMPRESS = Feature('plugins = "compress"', nginx="gzip on;", haproxy="compression algo gzip")
MIRROR = Feature(
    'plugins = { use = "mirror", url = "http://{backend}" }',
    nginx="mirror /copy;",
    nginx_server="location = /copy { internal; proxy_pass http://{name}$request_uri; "
    + NGINX_FORWARDING
    + " }",
)
CACHE = Feature(
    "cache = true",
    nginx="proxy_cache kept;",
    nginx_http="proxy_cache_path {root}/kept keys_zone=kept:10m;",
    haproxy="http-request cache-use kept\nhttp-response cache-store kept",
    haproxy_sections="cache kept\n  total-max-size 64\n  max-object-size 1000000\n  max-age 3600",
)

# Logins and sessions.

LOGIN_LIMIT = _peers_rate_limit('plugins = "login_limit"', 1_000_000)
STICKY = Feature(
    f'plugins = {{ use = "sticky", secret = "{JWT_SECRET}" }}',
    haproxy=f"cookie lb_sticky insert indirect dynamic\ndynamic-cookie-key {JWT_SECRET}",
    backends=10,
)
JWT = Feature(
    f'plugins = {{ use = "jwt", algorithms = "HS256", secret = "{JWT_SECRET}", claims.email = "x-user" }}',
    haproxy=_HAPROXY_JWT,
)
OIDC = Feature(
    "".join(toml_lines({"use": "oidc", **SETTINGS["oidc"], **SETTINGS["authorize"]}, "plugins.")),
    haproxy=_HAPROXY_JWT,
)
