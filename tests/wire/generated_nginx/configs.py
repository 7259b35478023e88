"""
Generates nginx configs, with one directive on each line.

The rules draw on a few directories and file names, so that they often overlap. Each config uses only some
of the features, because one with all of them would refuse or redirect nearly every request.
"""

import random
from textwrap import indent

from wire.generated_nginx.lab import BACKENDS, CERTIFICATE, DIRECTORIES, ROOTS, USERS

TLS_PORT = 443
PLAIN_PORTS = (80, 8080)
NAMES = ("a.test", "www.a.test", "b.test", "*.a.test", ".b.test", "_")
NETWORKS = ("127.0.1.0/24", "127.0.1.1", "127.0.0.0/16", "127.0.2.1", "203.0.113.0/24", "203.0.113.5")
FEATURES = (
    *("nested", "expressions", "if", "rewrite", "try_files", "index", "allow", "real_ip", "login"),
    *(
        "add_header",
        "expires",
        "error_page",
        "request_headers",
        "limit_except",
        "map",
        "internal",
        "tls",
        "set",
        "if_content",
        "file_test",
    ),
)
SUFFIXES = (r"\.sql$", r"\.(txt|png)$", r"\.html$", r"/private/", r"/admin", r"/[0-9]+$")
CONDITIONS = (
    *("$request_method = POST", "$request_method !~ ^(GET|HEAD)$", "$request_method = OPTIONS"),
    *("$http_user_agent ~* crawler", '$http_user_agent = ""', "$http_x_key != sesame", "$http_x_key"),
    *("$arg_debug", "$arg_debug = 1", "$cookie_beta = yes"),
    *("$host = www.a.test", "$host != a.test", r"$host ~ ^www\.", "$scheme = http", "$scheme != https"),
)
TARGETS = (
    *(
        "/docs/",
        "/login?next=1",
        "https://$host$request_uri",
        "https://b.test$request_uri",
        "https://b.test/",
    ),
    *(
        "$scheme://a.test$request_uri",
        "/docs$uri",
        "/docs$uri$is_args$args",
        "https://$server_name$request_uri",
    ),
)
RESPONSE_HEADERS = ("X-One 1", "X-One 2 always", "X-Two $scheme", "X-Two 2 always", "Cache-Control public")
REQUEST_HEADERS = (
    *("Host $host", "Host $http_host", "Host inner.test", "X-Tenant blue", "X-Tenant $host", 'X-Key ""'),
    *("X-Real-IP $remote_addr", "X-Forwarded-Proto $scheme", "X-Target $request_uri"),
)


def generate_config(seed: int) -> str:
    """Return an `http` block. The same seed always gives the same text."""
    return "\n".join(_Generator(random.Random(seed)).http()) + "\n"


def _block(head: str, lines: list[str]) -> list[str]:
    return [head + " {", *(indent(each, "    ") for each in lines), "}"]


class _Generator:
    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._features = set(rng.sample(FEATURES, rng.randint(2, 7)))
        self._directories = rng.sample(DIRECTORIES[1:], 3)
        self._has_default: set[int] = set()

    def _chance(self, probability: float) -> bool:
        return self._rng.random() < probability

    def _uses(self, feature: str, probability: float) -> bool:
        return feature in self._features and self._chance(probability)

    def _pick(self, *choices: str) -> str:
        return self._rng.choice(choices)

    def _page(self) -> str:
        return self._pick("/", "/", self._directory()) + self._pick("index.html", "index.html", "page.html")

    def _directory(self) -> str:
        return self._rng.choice(self._directories)

    def http(self) -> list[str]:
        # The definitions come last, so that shrinking has removed their uses before it tries them.
        lines = self._settings(0.1)
        for _ in range(self._rng.choice((1, 1, 1, 2, 2, 3))):
            lines += _block("server", self._server())
        lines += _block("upstream pool", [f"server {BACKENDS[1]};"])
        if "map" in self._features:
            lines += _block("map $http_user_agent $unwanted", ["default 0;", "~*crawler 1;"])
            rows = [f"{self._directory()}a.txt /docs/;", f"~^{self._directory()}([0-9]+)$ /docs/$1;"]
            lines += _block("map $uri $moved", rows)
        return _block("http", lines)

    def _server(self) -> list[str]:
        ports = self._rng.sample(PLAIN_PORTS, self._rng.choice((1, 1, 1, 2)))
        if self._uses("tls", 0.6):
            ports[0] = TLS_PORT
        lines = [self._listen(port) for port in ports]
        if TLS_PORT in ports:
            lines += [f"ssl_certificate {CERTIFICATE};", f"ssl_certificate_key {CERTIFICATE};"]
        if self._chance(0.9):
            lines.append(f"server_name {' '.join(self._names())};")
        if self._chance(0.12):
            return [*lines, self._return()]
        if self._chance(0.9):
            lines.append(f"root {ROOTS[0]};")
        if self._uses("real_ip", 0.7):
            lines += self._real_ip()
        lines += self._settings(0.3) + self._script(0.25)
        if self._uses("map", 0.4):
            lines += _block("if ($moved)", ["return 301 $moved;"])
        lines += self._locations("/", self._rng.randint(1, 5))
        if self._features & {"try_files", "error_page"}:
            content = self._proxy_pass(may_have_uri=False) if self._chance(0.8) else self._return()
            lines += _block("location @app", [*self._settings(0.15), *self._script(0.1), content])
        return lines

    def _listen(self, port: int) -> str:
        is_default = port not in self._has_default and self._chance(0.25)
        if is_default:
            self._has_default.add(port)
        return f"listen {port}{' ssl' * (port == TLS_PORT)}{' default_server' * is_default};"

    def _names(self) -> list[str]:
        return self._rng.sample(NAMES, self._rng.choice((1, 1, 2)))

    def _real_ip(self) -> list[str]:
        lines = [f"set_real_ip_from {self._pick('127.0.2.1', '127.0.2.0/24', '127.0.0.0/16', '0.0.0.0/0')};"]
        if self._chance(0.8):
            lines.append("real_ip_header X-Forwarded-For;")
        if self._chance(0.4):
            lines.append("real_ip_recursive on;")
        return lines

    # Locations.

    def _locations(self, base: str, count: int) -> list[str]:
        """Return the locations within the prefix `base`."""
        found = {("", "/"): ""} if base == "/" and self._chance(0.8) else {}
        for _ in range(count):
            modifier, text = self._selector(base)
            # nginx takes `/a` and `^~ /a` for duplicates.
            found[modifier.removeprefix("^~"), text] = modifier
        selectors = [(modifier, text) for (_, text), modifier in found.items()]
        self._rng.shuffle(selectors)
        return [
            line
            for modifier, text in selectors
            for line in _block(
                f"location {modifier} {text}".replace("  ", " "), self._location(modifier, text)
            )
        ]

    def _selector(self, base: str) -> tuple[str, str]:
        below = [each for each in self._directories if each.startswith(base) and each != base]
        directory = self._rng.choice(below or [base.rstrip("/") + "/private/"])
        if self._uses("expressions", 0.45):
            return self._pick("~", "~", "~*"), self._expression()
        if self._chance(0.25):
            page = self._pick("", "index.html", "page.html", "a.txt")
            return "=", self._pick(directory + page, directory[:-1], base.rstrip("/") + "/" + page)
        return self._pick("", "", "", "^~"), self._pick(directory, directory, directory[:-1])

    def _expression(self) -> str:
        directory = self._directory()
        return self._pick(
            *SUFFIXES,
            f"^{directory}",
            f"^{directory}(.*)$",
            f"^{directory[:-1]}(/|$)",
            rf"^{directory}.*\.txt$",
            f"^({directory}|{self._directory()})",
        )

    def _location(self, modifier: str, text: str) -> list[str]:
        lines = ["internal;"] if text != "/" and self._uses("internal", 0.2) else []
        lines += self._settings(0.3) + self._script(0.3)
        if self._uses("if_content", 0.4):
            lines += _block(f"if ({self._condition()})", self._content_of_if())
        if self._uses("limit_except", 0.3):
            lines += _block(f"limit_except {self._pick('GET', 'GET POST', 'POST')}", self._address_rules())
        if self._uses("real_ip", 0.03):
            lines += self._real_ip()
        kind = self._rng.choices(("proxy", "files", "return", "deny"), (5, 5, 1, 1))[0]
        if text.endswith("(.*)$") and self._chance(0.7):
            lines.append(self._use_of_group())
        elif kind == "proxy":
            lines.append(self._proxy_pass(may_have_uri=not modifier.startswith("~")))
        elif kind == "files":
            lines += self._files(modifier, text)
        else:
            lines.append(self._return() if kind == "return" else "deny all;")
        if modifier in ("", "^~") and text.count("/") < 4 and self._uses("nested", 0.4):
            lines += (
                self._locations(text, self._rng.randint(1, 2)) if text != "/" else self._suffix_location()
            )
        return lines

    def _use_of_group(self) -> str:
        return self._pick(
            f"proxy_pass http://{BACKENDS[0]}/inner/$1{self._pick('', '$is_args$args')};",
            f"alias {ROOTS[1]}/docs/$1;",
            f"return 302 /docs/$1{self._pick('', '?$args')};",
        )

    def _suffix_location(self) -> list[str]:
        text = self._pick(*SUFFIXES)
        return _block(f"location ~ {text}", self._location("~", text))

    def _proxy_pass(self, *, may_have_uri: bool) -> str:
        uris = (
            "",
            "",
            "",
            "",
            "$request_uri",
            "$uri$is_args$args",
            *(("/", "/inner/", "/inner") if may_have_uri else ()),
        )
        return f"proxy_pass http://{self._pick(*BACKENDS, 'pool')}{self._pick(*uris)};"

    def _files(self, modifier: str, text: str) -> list[str]:
        lines = []
        if self._chance(0.2):
            lines.append(f"root {ROOTS[1]};")
        elif modifier in ("", "^~") and self._chance(0.25):
            lines.append(f"alias {ROOTS[1]}{self._pick('', '/docs')}{'/' * text.endswith('/')};")
        if self._uses("try_files", 0.7):
            tried = self._pick("$uri", "$uri $uri/", "$uri $uri/", "$uri $uri.html $uri/")
            last = self._pick("=404", "=404", "@app", "@app", "=403", self._page(), self._page() + " =404")
            lines.append(f"try_files {tried} {last};" if self._chance(0.9) else f"try_files _ {last};")
        elif self._uses("file_test", 0.5):
            action = self._pick(
                f"rewrite ^ {self._page()} last;", "return 404;", f"proxy_pass http://{BACKENDS[0]};"
            )
            lines += _block(f"if ({self._pick('!-e', '!-f')} $request_filename)", [action])
        return lines

    # The rewrite phase.

    def _script(self, probability: float) -> list[str]:
        steps = []
        for _ in range(2):
            if self._uses("if", probability):
                steps.append(self._if())
            if self._uses("rewrite", probability):
                steps.append([self._rewrite()])
        if self._uses("map", probability / 2):
            steps.append(_block("if ($unwanted)", ["return 403;"]))
        if self._uses("set", probability * 1.5):
            steps.append(self._combined_conditions())
        self._rng.shuffle(steps)
        return [line for step in steps for line in step]

    def _if(self) -> list[str]:
        action = self._rewrite() if self._uses("rewrite", 0.3) else self._return()
        return _block(f"if ({self._condition()})", [action if self._chance(0.93) else "break;"])

    def _condition(self) -> str:
        if self._chance(0.35):
            return f'$uri {self._pick("~", "~", "~*", "!~")} "{self._expression()}"'
        return f'$request_uri ~ "^{self._directory()}"' if self._chance(0.1) else self._pick(*CONDITIONS)

    def _combined_conditions(self) -> list[str]:
        """nginx has no `and`, so people collect the conditions in a variable."""
        return [
            'set $met "";',
            *_block(f"if ({self._condition()})", ["set $met a;"]),
            *_block(f"if ({self._condition()})", ['set $met "${met}b";']),
            *_block(f"if ($met {self._pick('= ab', '= a', '!= ab')})", [self._return()]),
        ]

    def _content_of_if(self) -> list[str]:
        """Within a location, an `if` that holds replaces the location's settings."""
        header = f"add_header {self._pick(*RESPONSE_HEADERS)};"
        others = ("expires 1h;", f"proxy_pass http://{BACKENDS[1]};", "set $met a;")
        return self._rng.choice([[header], [header, "return 204;"], *([each] for each in others)])

    def _return(self) -> str:
        if self._chance(0.35):
            return f"return {self._pick('301', '302', '308')} {self._pick(*TARGETS)};"
        return f"return {self._pick('403', '403', '404', '410', '444', '204', '200 fixed', '403 refused')};"

    def _rewrite(self) -> str:
        old, new = self._directory(), self._pick(*DIRECTORIES)
        rule = self._pick(
            f"^{old}(.*)$ {new}$1",
            f"^{old}(.*)$ {new}$1",
            f"^{old}([0-9]+)$ {new}page.html?id=$1",
            f"^{old}page$ {new}page.html",
            rf"^{old}a\.txt$ {new}dump.sql?",
            f"^{old} {new}",
            r"^(.*)\.sql$ $1.txt",
            f"^/(.*)$ {new}$1",
        )
        return f"rewrite {rule}{self._pick(' last', ' last', ' break', ' permanent', ' redirect', '')};"

    # The settings that inner blocks inherit.

    def _settings(self, probability: float) -> list[str]:
        lines = []
        if self._uses("allow", probability):
            lines += self._address_rules()
        if self._uses("login", probability):
            lines += [f"auth_basic {self._pick('Staff', 'Staff', 'off')};", f"auth_basic_user_file {USERS};"]
            lines += ["satisfy any;"] * self._uses("allow", 0.4)
        if self._uses("add_header", probability * 1.5):
            lines += [f"add_header {each};" for each in self._one_of_each_name(RESPONSE_HEADERS)]
        if self._uses("request_headers", probability * 1.5):
            lines += [f"proxy_set_header {each};" for each in self._one_of_each_name(REQUEST_HEADERS)]
        if self._uses("expires", probability):
            lines.append(f"expires {self._pick('1h', 'max', '-1', 'off')};")
        if self._uses("index", probability):
            lines.append(f"index {self._pick('index.html', 'page.html', 'index.htm index.html')};")
        if self._uses("error_page", probability):
            page = self._pick(
                "404 /page.html", "404 = @app", "403 = @app", "404 =200 /index.html", "403 /docs/page.html"
            )
            lines.append(f"error_page {page};")
        return lines

    def _one_of_each_name(self, headers: tuple[str, ...]) -> list[str]:
        chosen = self._rng.sample(headers, self._rng.randint(1, 3))
        return list({each.split()[0]: each for each in chosen}.values())

    def _address_rules(self) -> list[str]:
        networks = self._rng.sample(NETWORKS, self._rng.randint(0, 2))
        lines = [f"{self._pick('allow', 'allow', 'deny')} {each};" for each in networks]
        if not lines or self._chance(0.7):
            lines.append(self._pick("deny all;", "deny all;", "deny all;", "allow all;"))
        return lines
