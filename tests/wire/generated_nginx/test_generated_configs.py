"""A sample of the seeds, and hard cases. `make -f tools/Makefile nginx-import` runs many more seeds."""

import pytest

from wire.generated_nginx.lab import BACKENDS, open_lab
from wire.generated_nginx.messages import Request
from wire.generated_nginx.search import compare, compare_seed, shrink
from wire.generated_nginx.verdicts import CLOSED, SAME

pytestmark = pytest.mark.needs("nginx")

APP = f"proxy_pass http://{BACKENDS[0]}"
LOGIN = "auth_basic Staff; auth_basic_user_file /srv/users;"
NAMED = f"location @app {{ {APP}; }}"
PAGES = (
    "location / { try_files $uri $uri/ /index.html; } location /media/ { root /srv/other; }"
    " location ~ [.]html$ { }"
)
CASES = {
    "the index of an exact location is refused": ("location / { deny all; } location = / { }", "/", SAME),
    "the index of an exact location needs a login": (
        f"location / {{ {LOGIN} }} location = / {{ }}",
        "/",
        SAME,
    ),
    "the index of an exact location is proxied": (f"location / {{ {APP}; }} location = / {{ }}", "/", CLOSED),
    "a server's break keeps the prefix of proxy_pass out": (
        f"rewrite ^/api/(.*)$ /api/v1/$1 break; location / {{ {APP}/inner/; }}",
        "/api/7",
        SAME,
    ),
    "alias fails after break": (
        "location /app/ { rewrite ^/app/(.*)$ /$1 break; alias /srv/other/; }",
        "/app/a.txt",
        CLOSED,
    ),
    "a fallback redirects with the groups of its own path": (
        "rewrite ^/docs/(.*)$ /app/$1 redirect; location / { try_files _ /docs/page.html; }",
        "/7",
        SAME,
    ),
    "a fallback redirects to its own path": (
        "location / { try_files _ /docs/a.txt; } location /docs/ { return 302 /app$uri; }",
        "/7",
        SAME,
    ),
    "a fallback sees the client's $request_uri": (
        "location /app/ { try_files _ /api/7; }"
        f" location /api/ {{ if ($request_uri ~ ^/app/) {{ return 403; }} {APP}; }}",
        "/app/7",
        SAME,
    ),
    "a fallback sees no query": (
        "location /app/ { try_files _ /api/7; }"
        f" location /api/ {{ if ($arg_key != 1) {{ return 403; }} {APP}; }}",
        "/app/7?key=1",
        SAME,
    ),
    "a login precedes the redirect of a fallback": (
        f"location / {{ {LOGIN} try_files _ @app; }} location @app {{ return 302 /docs$request_uri; }}",
        "/7",
        CLOSED,
    ),
    "a rule for methods leaves a proxied directory open": (
        f"if ($request_method != GET) {{ return 405; }} location /api/ {{ {APP}; }}",
        "/api/",
        SAME,
    ),
    "a redirect to the name in a fixed Host header stays": (
        f"location / {{ proxy_set_header Host b.test; proxy_set_header X-Reply 302; {APP}; }}",
        "/",
        SAME,
    ),
    "a redirect to the client's host keeps its path": (
        f"location / {{ proxy_set_header Host $host; proxy_set_header X-Reply 302; {APP}/inner/; }}",
        "/",
        SAME,
    ),
    "an exact location adds its final slash too": (f"location = /api/ {{ {APP}; }}", "/api", SAME),
    "a page from another directory is not served without its extension": (
        "location = /app/page.html { root /srv/other; }",
        "/app/page",
        SAME,
    ),
    "an error page does not lead to a second one": (
        f"error_page 404 = @app; location /app/ {{ error_page 404 =200 /app/a.html; }} {NAMED}",
        "/app/8",
        SAME,
    ),
    "an error page after try_files passes its own location": (
        f"location / {{ try_files $uri =404; error_page 404 = @app; }} location @app {{ {APP}; }}",
        "/7",
        SAME,
    ),
    "a directory without $uri/ has no index": ("location = /app/ { try_files $uri =404; }", "/app/", SAME),
    "an internal prefix refuses longer names": (
        f"location / {{ {APP}; }} location /app {{ internal; alias /srv/other; }}",
        "/apps",
        SAME,
    ),
    "a fallback can send the client's URI": (
        f"location / {{ try_files _ /api/7; }} location /api/ {{ {APP}$request_uri; }}",
        "/8?a=1",
        SAME,
    ),
    "a fallback can keep the query": (
        f"location / {{ try_files _ /api/7?$args; }} location /api/ {{ {APP}; }}",
        "/8?a=1",
        SAME,
    ),
    "try_files with another status skips the page for 404": (
        f"error_page 404 = @app; location / {{ try_files $uri =403; }} {NAMED}",
        "/7",
        "on purpose: A refusal",
    ),
    "another index does not waive the rule for index.html": (
        "location / { deny all; } location = /app/ { index page.html; }",
        "/app/",
        SAME,
    ),
    "a redirect does not lose a rewritten query": (
        "rewrite ^/7$ /a.txt?id=7 last; location = /a.txt { rewrite ^ /docs/ redirect; }",
        "/7",
        CLOSED,
    ),
    "an index from another directory is not served through an alias": (
        "location = /api/index.html { } location /api/ { alias /srv/other/docs/; }",
        "/api/",
        SAME,
    ),
    "a location's rule for a header covers its index pages": (
        "location ~ html$ { if ($http_x_key = '') { return 403; } return 301 https://b.test$request_uri; }",
        "/docs/",
        "on purpose: A refusal",
    ),
    "the error page for an internal location is listed": (
        f"error_page 404 = @app; location /app/ {{ internal; }} location @app {{ {APP}; }}",
        "/app/7",
        "listed: error_page",
    ),
    "an error page that redirects is listed": (
        "location / { error_page 404 /page.html; } location = /page.html { return 302 /docs/; }",
        "/missing",
        "listed: error_page",
    ),
    "the directory of a page that is redirected to HTTPS is withheld": (
        "location = /index.html { return 301 https://$host$request_uri; }",
        "/",
        "on purpose: A URL with the same file or backend path as a protected one",
    ),
    "a rewrite that does not match discards the groups of its location": (
        f"location ~ ^/app/(.*)$ {{ rewrite ^/media/ /docs/ redirect; {APP}/inner/$1; }}",
        "/app/7",
        CLOSED,
    ),
    "pages that are withheld from another directory remain the fallback": (PAGES, "/missing", SAME),
    "pages that are withheld from another directory remain the indexes": (PAGES, "/docs/", SAME),
    "a refusal after a rewrite leads to its named error page": (
        "location /app/ { rewrite ^/app/(.*)$ /api/$1 last; }"
        f" location /api/ {{ error_page 403 = @app; return 403; }} {NAMED}",
        "/app/7",
        SAME,
    ),
    "a nested location inherits the correction of redirects": (
        f"proxy_set_header X-Reply 302; location / {{ {APP}; location /api/ {{ {APP}$request_uri; }} }}",
        "/api/7",
        SAME,
    ),
    "the lifetime of a redirect among files is listed": (
        "expires 1h; location / { rewrite ^/api/(.*)$ /app/$1 redirect; }",
        "/api/7",
        "listed: can lack this lifetime",
    ),
    "the headers of an internal location's refusal are listed": (
        f"add_header X-One 1 always; location / {{ {APP}; }} location /app/ {{ internal; }}",
        "/app/7",
        "listed: gets 404 without the added headers",
    ),
    "the status of a refused error page is listed": (
        "location / { error_page 404 =200 /a.html; } location = /a.html { return 403 refused; }",
        "/7",
        "listed: does not get 200",
    ),
    "a test for a missing file leads to the error page": (
        "error_page 404 =200 /index.html; location /app/ { if (!-e $request_filename) { return 404; } }",
        "/app/7",
        SAME,
    ),
    "a refusal before the error page for a missing file is listed": (
        f"error_page 404 = @app; {NAMED}"
        " location /app/ { deny all; if (!-e $request_filename) { return 404; } }",
        "/app/7",
        "listed: also apply to missing files",
    ),
    "a condition without an effect discards the groups of its location": (
        "location ~ ^/app/(.*)$ { if ($uri ~ ^/docs/) { set $unused 1; } return 302 /docs/$1; }",
        "/app/7",
        CLOSED,
    ),
    "pages of another directory are withheld": (PAGES, "/media/page", SAME),
    "files and their backend share one Cache-Control": (
        f"add_header Cache-Control public; location / {{ try_files $uri @app; }} location @app {{ {APP}; }}",
        "/a.txt",
        SAME,
    ),
}


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with open_lab(tmp_path_factory.mktemp("lab")) as opened:
        yield opened


@pytest.mark.parametrize("seed", range(20))
def test_an_import_opens_nothing_and_lists_each_difference(lab, seed):
    for finding in compare_seed(lab, seed):
        if finding.verdict.fails:
            pytest.fail(shrink(lab, finding).describe(), pytrace=False)


@pytest.mark.parametrize(("rules", "target", "kind"), CASES.values(), ids=CASES)
def test_a_request_is_handled_as_in_nginx_or_closed(lab, rules, target, kind):
    config = f"http {{ server {{ listen 80; root /srv/www; {rules} }} }}"
    one_on_each_line = config.replace("; ", ";\n").replace("{ ", "{\n").replace("} ", "}\n")
    [finding] = compare(lab, one_on_each_line, [Request(80, "a.test", "GET", target)])
    assert finding.verdict.kind == kind, finding.describe()
