"""Shared rules, redirect tables, placeholders and logs per site, for a page that is in the cache."""

from harness.daemons.daemon import until
from harness.daemons.programs import lb

CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
[access_log]
site_output = "{site}.first.log"
[site_defaults]
plugins = [
  { use = "header_filter", deny.user-agent = "*Bot*" },
  { use = "headers", response.set.X-Team = "{header:x-org}" },
]
[site.shop]
host = "*"
tls = false
backends = "BACKEND"
cache.default_ttl = "1h"
"""
MOVED = 'plugins = { use = "redirect_map", paths."/page" = "/new" }\n'


def test_rules_apply_to_cached_pages(daemon, backends):
    config = CONFIG.replace("BACKEND", backends[0].address)
    one = daemon(config, workers=1).start()

    def is_logged(name, text):
        file = one.directory / name
        return file.exists() and text in file.read_text()

    assert one.ask("/page", fields={"X-Org": "a"}).headers["X-Team"] == "a"
    hit = one.ask("/page", fields={"X-Org": "b"})
    assert ("; hit" in hit.headers["Cache-Status"], hit.headers["X-Team"]) == (True, "b")
    assert one.ask("/page", fields={"User-Agent": "A Bot"}).status == 403
    until(lambda: is_logged("shop.first.log", '"cache":"hit"'), "the hit in the site's log")

    one.write(config.replace(".first.", ".second.") + MOVED)
    assert lb(one, "reload").status == 0

    assert one.ask("/page").headers["Location"] == "/new"
    until(lambda: is_logged("shop.second.log", '"status":308'), "the redirect in the new log")
