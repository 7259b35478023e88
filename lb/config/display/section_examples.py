"""A short example for each section of the configuration reference. The tests load each one as a config."""

from typing import Final

SECTION_EXAMPLES: Final = {
    "site": """
        [site.shop]
        host = "shop.example.com"
        backends = ["10.0.0.11:8000", "10.0.0.12:8000"]
        health.path = "/healthz"
    """,
    "site.route": """
        [site.shop]
        host = "shop.example.com"
        backends = "10.0.0.11:8000"

        [site.shop.route.api]
        path = "/api/"
        backends = "10.0.0.21:9000"
    """,
    "upstream": """
        [upstream.app]
        backends = ["10.0.0.11:8000", { address = "10.0.0.12:8000", weight = 2 }]
        balance = "round_robin"

        [site.shop]
        host = "shop.example.com"
        upstream = "app"
    """,
    "site_defaults": """
        [site_defaults]
        body_max = "20MiB"
        deny = "~/[.]git"

        [site.shop]
        host = "shop.example.com"
        backends = "10.0.0.11:8000"
    """,
    "upstream_defaults": """
        [upstream_defaults]
        health.path = "/healthz"
        timeouts.connect = "1s"
    """,
    "listener": """
        [listener.postgres]
        address = "10.0.0.1:5432"
        protocol = "tcp"
        upstream = "database"

        [upstream.database]
        backends = "10.0.0.31:5432"
    """,
    "route": """
        [listener.web]
        address = ":8080"

        [route.api]
        path = "/api/"
        upstream = "api"

        [upstream.api]
        backends = "10.0.0.21:9000"
    """,
    "serial": """
        serial = 42  # Put this before the first table.
    """,
    "instance": """
        [instance]
        name = "lb1"
        workers = 4
    """,
    "admin": """
        [admin]
        address = "127.0.0.1:9900"
        tokens = [{ name = "ops", role = "write", token_file = "ops.token" }]
    """,
    "log": """
        [log]
        level = "warning"
        format = "json"
    """,
    "access_log": """
        [access_log]
        fields = ["default", "user_agent"]
        redact = ["query"]
    """,
    "notify": """
        [notify]
        url = "https://chat.example.com/hooks/KEY"
        exclude = ["backend-slow"]
    """,
    "cluster": """
        [instance]
        name = "lb1"

        [cluster]
        address = "10.0.0.1:9901"
        members = { lb1 = "10.0.0.1:9901", lb2 = "10.0.0.2:9901", lb3 = "10.0.0.3:9901" }
        secret_file = "cluster.secret"
    """,
    "zones": """
        [instance]
        zone = "a"  # A member of a cluster needs no such key.

        [zones]
        a = "10.0.1.0/24"
        b = ["10.0.2.0/24", "2001:db8:2::/48"]
    """,
    "acme": """
        [acme]
        email = "ops@example.com"
    """,
    "acme_dns": """
        [acme_dns]
        provider = "cloudflare"
        token_file = "dns.token"
    """,
    "acme_dns.providers": """
        [acme_dns.providers.internal]
        provider = "rfc2136"
        names = ["*.internal.example.com"]
        server = "ns1.example.com"
        key_name = "accord"
        token_file = "dns.token"
    """,
    "kubernetes": """
        [kubernetes]
        server = "https://10.0.0.50:6443"
        ca = "internal-ca.pem"
        token_file = "agent.token"
    """,
    "plugins": """
        [plugins]
        use = [{ use = "compress" }]
    """,
    "cache": """
        [cache]
        memory = "512MiB"

        [site.shop]
        host = "shop.example.com"
        backends = "10.0.0.11:8000"
        cache = true
    """,
    "include": """
        include = "conf.d/*.toml"  # Put this before the first table.
    """,
}
