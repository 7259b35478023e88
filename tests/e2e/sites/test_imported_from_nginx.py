"""An imported config gives the same answers as real nginx does with the original."""

import tomllib

import bcrypt
import pytest

from harness.daemons.daemon import ask, free_ports
from harness.daemons.programs import TEMPORARY, Server, serving
from harness.needs import program
from lb.nginx_import.importer import import_config
from lb.nginx_import.syntax.parser import parse_config

SERVER = r"""
map $http_user_agent $crawler { default 0; ~*harvester 1; }
server {
    listen 127.0.0.1:PORT;
    root FILES;
    proxy_set_header Host $host;
    if ($crawler) { return 403; }
    rewrite ^/moved/(.*)$ /new/$1 permanent;
    rewrite ^/shortcut$ /vault/a.txt last;

    location / { try_files $uri @app; }
    location @app { proxy_pass http://ECHO; }
    location /v1/ { proxy_pass http://ECHO/inner/; }
    location /item { rewrite ^/item/([0-9]+)$ /show?id=$1 break; proxy_pass http://ECHO; }
    location /pictures/ { alias FILES/public/; }
    location /vault/ { deny all; }
    location ~ \.bak$ { return 404; }
    location ^~ /raw/ { proxy_pass http://ECHO; }
    location /raw/checked/ { proxy_pass http://ECHO/checked/; }
    location /team/ {
        auth_basic "Team";
        auth_basic_user_file USERS;
        proxy_pass http://ECHO;
        location ^~ /team/open/ { auth_basic off; proxy_pass http://ECHO; }
        location ~ \.csv$ { deny all; }
    }
    location /office/ { deny 127.0.0.0/8; allow 127.0.0.1; proxy_pass http://ECHO; }
    location /notes/ { limit_except GET { deny all; } proxy_pass http://ECHO; }
    location = /hook {
        if ($http_x_key != sesame) { return 401; }
        if ($request_method != POST) { return 405; }
        proxy_pass http://ECHO;
    }
}
"""
PATHS = """
    /page?a=1 /public/a.txt /moved/a?b=1 /shortcut /v1 /v1/a?b=1 /v1/a.bak /item/7?b=1 /items /pictures/a.txt
    /vault/a.txt /raw/a.bak /raw/checked/a /raw/checked/a.bak /team/a /team/a.csv /team/open/a.csv
    /team/open/a.bak /office/a /notes/a /hook
"""
CLIENTS = [
    ("GET", {}),
    ("GET", {"User-Agent": "A Harvester"}),
    ("GET", {"Authorization": "Basic YW5uOnB3", "X-Key": "sesame"}),
    ("POST", {"X-Key": "sesame"}),
]


def real_nginx(directory, port, servers):
    temporary = "".join(f"{kind}_temp_path {directory}/{kind};" for kind in TEMPORARY)
    (config := directory / "nginx.conf").write_text(f"""
        daemon off; master_process off; pid {directory}/nginx.pid; error_log stderr; events {{ }}
        http {{ access_log off; {temporary} {servers} }}""")
    return serving(Server([program("nginx"), "-c", str(config), "-e", "stderr"], port, directory))


def answer(port, method, path, headers):
    response = ask(port, path, method, fields=headers)
    location = response.headers.get("Location") or response.headers.get("location") or ""
    return response.status, location.split(str(port))[-1], response.text if response.status == 200 else ""


@pytest.mark.needs("nginx")
def test_an_imported_config_answers_as_nginx_does(tmp_path, daemon):
    old, new, echo = free_ports(3)
    for name in ("public", "vault"):
        (tmp_path / "files" / name).mkdir(parents=True)
        (tmp_path / "files" / name / "a.txt").write_text(name)
    (tmp_path / "users").write_bytes(b"ann:" + bcrypt.hashpw(b"pw", bcrypt.gensalt(4)) + b"\n")
    server = SERVER.replace("FILES", f"{tmp_path}/files").replace("USERS", f"{tmp_path}/users")
    server = server.replace("ECHO", f"127.0.0.1:{echo}")
    echo_server = f'server {{ listen 127.0.0.1:{echo}; return 200 "$request_method $request_uri"; }}'
    result = import_config(parse_config(server.replace("PORT", str(new)), "site.conf"))
    assert not result.closes_routes, result.text
    assert len(tomllib.loads(result.text)["site"]) == 1
    daemon(result.text, workers=1).start()
    requests = [
        (method, path, headers)
        for path in PATHS.split()
        for method, headers in CLIENTS
        if (method, path) != ("POST", "/public/a.txt")  # Accord passes this to the application, on purpose.
    ]

    with real_nginx(tmp_path, old, server.replace("PORT", str(old)) + echo_server):
        answers = [(each, answer(old, *each), answer(new, *each)) for each in requests]

    assert [each for each in answers if each[1] != each[2]] == []
    assert {before[0] for _, before, _ in answers} == {200, 301, 401, 403, 404, 405}


FIXED_BODIES = """
types { text/plain txt; application/json json; text/html html; }
server {
    listen 127.0.0.1:PORT;
    default_type application/xml;
    add_header X-Usual 1;
    add_header X-Always 1 always;
    location / { return 404 '<missing/>'; }
    location = /status { return 200 '<up/>'; }
    location = /robots.txt { return 200 'User-agent: *'; }
    location = /version.json { return 200 '{}'; }
    location /api/ { default_type application/json; location /api/v1/ { return 410 '{}'; } }
    location /manifest.json { return 200 '{}'; }
    location = /note.html { default_type text/plain; return 200 '<p>'; }
    location = /source.html { types { } default_type text/plain; return 200 '<p>'; }
    location = /page { default_type text/html; return 200 '<p>$scheme'; }
}
"""


@pytest.mark.needs("nginx")
def test_fixed_responses_keep_their_media_types(tmp_path, daemon):
    def described(port, path):
        headers = ask(port, path).headers
        return path, headers["Content-Type"].partition(";")[0], "X-Usual" in headers, "X-Always" in headers

    old, new = free_ports(2)
    paths = ["/other", "/status", "/robots.txt", "/version.json", "/api/v1/a", "/page"]
    paths += ["/manifest.json", "/note.html", "/source.html"]
    result = import_config(parse_config(FIXED_BODIES.replace("PORT", str(new)), "site.conf"))
    daemon(result.text, workers=1).start()

    with real_nginx(tmp_path, old, FIXED_BODIES.replace("PORT", str(old))):
        assert [described(new, each) for each in paths] == [described(old, each) for each in paths]


DETOURS = r"""
map $uri $to { /mapped/index.html /login?next=$uri; /gone /new; }
server {
    listen 127.0.0.1:PORT;
    root FILES;
    if ($to) { return 302 $to; }
    if ($arg_debug) { return 403; }
    if ($cookie_banned = yes) { return 403; }
    location / { rewrite ^/rewritten/index\.html$ /login redirect; }
    location = /returned/index.html { return 302 /login?next=$uri; }
    location = /fixed/index.html { return 302 /login; }
    location = /proxied/index.html { proxy_pass http://127.0.0.1:UNUSED; }
    location = /elsewhere/index.html { root FILES/open; }
    location = /draft.html { return 302 /login?next=$uri; }
}
"""


def test_no_other_spelling_avoids_an_imported_rule(tmp_path, daemon):
    port, unused = free_ports(2)
    taken = ["mapped", "rewritten", "returned", "fixed", "proxied", "elsewhere"]
    for name in (*taken, "open"):
        (tmp_path / "files" / name).mkdir(parents=True)
        (tmp_path / "files" / name / "index.html").write_text(name)
    (tmp_path / "files" / "draft.html").write_text("draft")
    server = DETOURS.replace("FILES", f"{tmp_path}/files").replace("UNUSED", str(unused))
    result = import_config(parse_config(server.replace("PORT", str(port)), "site.conf"))
    assert not result.closes_routes, result.text
    daemon(result.text, workers=1).start()

    detours = ["/draft", *(f"/{name}/{end}" for name in taken for end in ("", "index"))]
    assert [each for each in detours if ask(port, each).status == 200] == []
    assert [ask(port, f"/{name}/index.html").status for name in taken[:4]] == [302] * 4
    assert ask(port, "/open/").text == "open"
    assert ask(port, "/open/?DEBUG=1").status == 400
    assert ask(port, "/open/", fields={"Cookie": "Banned=yes"}).status == 400


FRONT_CONTROLLER = r"""
server {
    listen 127.0.0.1:PORT;
    root FILES;
    index index.php;
    location / { try_files $uri $uri/ /index.php$is_args$args; }
    location ~ ^/index\.php(/|$) { include fastcgi.conf; fastcgi_pass 127.0.0.1:UNUSED; internal; }
    location ~ \.php$ { return 404; }
}
"""


def test_a_directory_with_a_refused_index_script_stays_refused(tmp_path, daemon):
    port, unused = free_ports(2)
    for name in ("index.php", "tool/index.php", "images/a.png"):
        (tmp_path / "files" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "files" / name).write_text(name)
    server = FRONT_CONTROLLER.replace("FILES", f"{tmp_path}/files").replace("UNUSED", str(unused))
    result = import_config(parse_config(server.replace("PORT", str(port)), "site.conf"))
    assert not result.closes_routes, result.text
    daemon(result.text, workers=1).start()

    detours = ["/tool/", "/tool//", "/%74ool/", "/tool/index.php", "/tool/index.php/a", "/a/../tool/"]
    assert {ask(port, each, method).status for each in detours for method in ("GET", "POST")} == {403, 404}
    # No backend listens, so a request that gets as far as a script fails.
    assert {ask(port, each).status for each in ("/", "/shop/", "/images/", "/tool/a/")} <= {502, 503}


HANDLING = """
upstream app { server 127.0.0.1:BACKEND; }
server {
    listen 127.0.0.1:PORT;
    root FILES;
    error_page 404 500 /error.html;
    location / { }
    location = /index.html { add_header X-Page 1; expires 1m; }
    location /invoices/ { internal; }
    location /app/ { proxy_pass http://app; expires 1h; add_header X-Page 2; add_header X-Always 1 always; }
    location /plain/ { proxy_pass http://app; proxy_intercept_errors on; }
    location /team/ { auth_basic Team; auth_basic_user_file USERS; try_files $uri @team; }
    location @team {
        auth_basic Team;
        auth_basic_user_file USERS;
        proxy_set_header X-User $remote_user;
        proxy_pass http://app;
    }
}
"""
BACKEND = """
server {
    listen 127.0.0.1:BACKEND;
    location ~ login$ { return 302 http://$http_host/next; }
    location ~ invoice$ { add_header X-Accel-Redirect /invoices/7.txt; return 200; }
    location ~ fault$ { return 500 trace; }
    location / { return 200 "user=$http_x_user"; }
}
"""


@pytest.mark.needs("nginx")
def test_redirects_headers_error_pages_and_downloads_are_as_in_nginx(tmp_path, daemon):
    def described(port, path):
        response = ask(port, path, fields={"Authorization": "Basic YW5uOnB3"})
        headers = response.headers
        location = headers.get("Location", "").split(str(port))[-1]
        is_kept = "max-age" in headers.get("Cache-Control", "")
        text = "" if location else response.text
        return path, response.status, location, text, is_kept, headers.get("X-Page"), headers.get("X-Always")

    old, new, backend = free_ports(3)
    for name in ("index.html", "error.html", "a.txt", "invoices/7.txt", "team/a.txt"):
        (file := tmp_path / "files" / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(name)
    (tmp_path / "users").write_bytes(b"ann:" + bcrypt.hashpw(b"pw", bcrypt.gensalt(4)) + b"\n")
    server = HANDLING.replace("FILES", f"{tmp_path}/files").replace("USERS", f"{tmp_path}/users")
    server = server.replace("BACKEND", str(backend))
    result = import_config(parse_config(server.replace("PORT", str(new)), "site.conf"))
    daemon(result.text, workers=1).start()
    paths = ["/", "/a.txt", "/missing", "/team/a.txt", "/team/b", "/app/", "/app/login"]
    paths += ["/app/fault", "/plain/fault", "/plain/invoice"]

    with real_nginx(
        tmp_path, old, server.replace("PORT", str(old)) + BACKEND.replace("BACKEND", str(backend))
    ):
        assert [described(new, each) for each in paths] == [described(old, each) for each in paths]
    assert ask(new, "/invoices/7.txt").status == 404
