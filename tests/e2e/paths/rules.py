"""The pages that each server has, and each way in which a config can protect them by their paths."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

PUBLIC_PAGE = "/public/page"
# Each kind of pattern, with the page that it protects. A path that ends in a slash is a directory's index.
PATTERNS = {
    "prefix": ("/admin/", "/admin/kiosks"),
    "prefix-of-index": ("/report/", "/report/"),
    "prefix-of-file": ("/data/dump.sql", "/data/dump.sql"),
    "prefix-with-punctuation": ("/@staff/", "/@staff/list"),
    "prefix-not-ascii": ("/b%C3%BCro/", "/b%C3%BCro/plan"),
    "prefix-with-capitals": ("/Billing/", "/Billing/List"),
    "exact": ("=/admin/kiosks", "/admin/kiosks"),
    "exact-file": ("=/data/dump.sql", "/data/dump.sql"),
    "exact-script": ("=/tool.php", "/tool.php"),
    "exact-directory": ("=/report/", "/report/"),
    "exact-index-file": ("=/report/index.html", "/report/"),
    "regex-start": ("~^/admin/", "/admin/kiosks"),
    "regex-whole": ("~^/admin/[a-z]+$", "/admin/kiosks"),
    "regex-with-capitals": ("~^/Billing/[A-Z]", "/Billing/List"),
    "regex-directory": ("~^/report/$", "/report/"),
    "regex-extension": (r"~\.sql$", "/data/dump.sql"),
    "regex-script": (r"~\.php$", "/tool.php"),
    "regex-dotfile": (r"~/\.(?!well-known/)", "/.git/config"),
}
PROTECTED_PAGES = tuple(dict.fromkeys(page for _, page in PATTERNS.values()))

_IP_FILTER = '{ use = "ip_filter", allow = "192.0.2.1" }'
_BASIC_AUTH = f'{{ use = "basic_auth", users.alice = "$2b$04${"a" * 53}" }}'
_STRIP = '{ use = "rewrite", strip_prefix = "/app" }'
# The settings of a site that protect the paths in PATTERN.
GUARDS = {
    "deny": "deny = ['PATTERN']",
    "respond": "route.guard = { path = 'PATTERN', respond.status = 404 }",
    "basic-auth": f"route.guard = {{ path = 'PATTERN', plugins = {_BASIC_AUTH} }}",
    "ip-filter": f"route.guard = {{ path = 'PATTERN', plugins = {_IP_FILTER} }}",
    "one-method": f"route.guard = {{ path = 'PATTERN', method = 'GET', plugins = {_IP_FILTER} }}",
    "other-backends": f"route.guard = {{ path = 'PATTERN', backends = 'OTHER', plugins = {_BASIC_AUTH} }}",
}
# The settings of a site that protect everything except the public page.
EXEMPTIONS = {
    "skip-prefix": f"plugins = {_IP_FILTER}\nroute.open = {{ path = '/public/', skip = 'ip_filter' }}",
    "skip-exact": f"plugins = {_IP_FILTER}\nroute.open = {{ path = '=/public/page', skip = 'ip_filter' }}",
    "skip-regex": f"plugins = {_IP_FILTER}\nroute.open = {{ path = '~^/public/.', skip = 'ip_filter' }}",
    "forward-auth": "plugins = { use = 'forward_auth', url = 'http://AUTHORIZER/' }",
}


@dataclass(frozen=True)
class Rule:
    """
    A site that protects some pages.

    Attributes:
        name: The name of the site, and the first label of its host.
        settings: The site's settings besides its host and backends, in TOML.
        pages: The pages that no request may get.
        mount: The prefix that the site strips from each path.
    """

    name: str
    settings: str
    pages: tuple[str, ...]
    mount: str = ""

    @property
    def host(self) -> str:
        return f"{self.name}.example"


def _rules() -> Iterator[Rule]:
    for kind, (pattern, page) in PATTERNS.items():
        for guard, settings in GUARDS.items():
            yield Rule(f"{guard}-{kind}", settings.replace("PATTERN", pattern), (page,))
        mounted = pattern.replace("/", "/app/", 1) if pattern.lstrip("=~^")[0] == "/" else pattern
        if kind != "regex-dotfile":  # Its slash is not the start of the path.
            settings = f"deny = ['{mounted}']\nroute.app = {{ path = '/app/', plugins = {_STRIP} }}"
            yield Rule(
                f"mounted-{kind}",
                settings + "\nroute.rest = { path = '/', respond.status = 204 }",
                (page,),
                "/app",
            )
    for name, settings in EXEMPTIONS.items():
        yield Rule(name, settings, PROTECTED_PAGES)
    # Only a script's name shows where the path may end: `/v1.2/style.css` is an ordinary public file.
    settings = f"plugins = {_IP_FILTER}\nroute.open = {{ path = '~(/page|[.]css)$', skip = 'ip_filter' }}"
    yield Rule("skip-extension", settings, ("/tool.php",))


RULES = tuple(_rules())


def config(backend: str, other_backend: str, authorizer: str, rules: Sequence[Rule] = RULES) -> str:
    """Return a config with a site for each rule. The first three arguments are addresses."""
    sites = "".join(
        f'[site.{rule.name}]\nhost = "{rule.host}"\ntls = false\nbackends = "{backend}"\n{rule.settings}\n'
        for rule in rules
    )
    listener = '[access_log]\noutput = "off"\n[listener.web]\naddress = "127.0.0.1:{port}"\n'
    return listener + sites.replace("OTHER", other_backend).replace("AUTHORIZER", authorizer)
