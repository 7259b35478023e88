"""Each key that `[site]` accepts is passed on to something that the site expands into."""

from collections import Counter

from lb.config.sections.sites_schema import UPSTREAM_OPTIONS, Site
from lb.config.sites.routes import DESTINATION_KEYS, INHERITED_KEYS
from lb.config.values.section import config_keys

# The expansion has code of its own for each of these.
EXPANDED_KEYS = (
    "backends",
    "deny",
    "error_pages",
    "exposes",
    "host",
    "http3",
    "https_redirect",
    "listener",
    "plugins",
    "redirect_from",
    "route",
    "runtime_hosts",
    "skip",
    "tls",
)


def test_exactly_one_list_assigns_each_key_of_a_site() -> None:
    assigned = Counter((*DESTINATION_KEYS, *INHERITED_KEYS, *UPSTREAM_OPTIONS, *EXPANDED_KEYS))

    assert assigned == Counter(list(config_keys(Site))), (
        "A site accepts a key that no list assigns, and then ignores it. "
        "Add the key to DESTINATION_KEYS or INHERITED_KEYS in lb/config/sites/routes.py."
    )
