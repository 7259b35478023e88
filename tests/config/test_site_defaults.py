"""`[site_defaults]`: what a site gets, and that no accident removes a shared rule."""

import tomllib

import pytest

from lb.config.display.diff import diff
from lb.config.display.sites_display import with_written_sites
from lb.config.validation.newer_settings import level_for_rollout
from lb.config.validation.privileged_settings import find_settings_requiring_token

SHARED = """
[site_defaults]
body_max = "1KiB"
timeout = "5s"
deny = ["/.git", "/.env"]
plugins = [{ use = "ip_filter", id = "banned", deny = "192.0.2.1" }, { use = "rate_limit", rate = "9/s" }]
"""


def site(settings="", name="shop"):
    return f'[site.{name}]\nhost = "{name}.test"\ntls = false\nbackends = "127.0.0.1:9001"\n{settings}\n'


def uses(route):
    return [each.id or each.use for each in route.plugins]


def test_limits_are_replaced_and_rules_are_added(workdir):
    own = site('body_max = "2KiB"\ndeny = "/own"\nplugins = "compress"\nroute.api.path = "/api/"')
    flat = '[route.flat]\nhost = "flat.test"\nupstream = "shop"\n'
    routes = workdir.load(SHARED + own + site("deny = []\nplugins = []", "bare") + flat).config.route
    assert [routes[each].body_max for each in ("shop.api", "bare", "flat")] == [2048, 1024, None]
    assert routes["shop.api"].timeout == 5
    assert routes["shop._deny"].path == ["/.git", "/.env", "/own"]
    assert routes["bare._deny"].path == ["/.git", "/.env"]
    assert uses(routes["shop.api"]) == ["banned", "rate_limit", "compress"]
    assert (uses(routes["bare"]), uses(routes["flat"])) == (["banned", "rate_limit"], [])


def test_skip_removes_only_what_it_names(workdir):
    sites = site('skip = ["/.git", "banned"]') + site('route.a = { path = "/a", skip = "banned" }', "blog")
    routes = workdir.load(SHARED + sites).config.route
    assert routes["shop._deny"].path == ["/.env"]
    assert uses(routes["shop"]) == uses(routes["blog.a"]) == ["rate_limit"]
    assert "banned" in uses(routes["blog"])


def test_existing_skip_does_not_remove_a_shared_plugin(workdir):
    own = 'plugins = { use = "ip_filter", deny = "192.0.2.9" }\nroute.a = { path = "/a", skip = "ip_filter" }'
    assert uses(workdir.load(SHARED + site(own)).config.route["shop.a"]) == ["banned", "rate_limit"]


@pytest.mark.parametrize(
    ("config", "message"),
    [
        (SHARED + site('route.a = { path = "/a", skip = "ip_filter" }'), "not a plugin of site"),
        (SHARED + site('skip = "rate_limit"'), "neither the id"),
        (SHARED + site('skip = "/.git/"'), "neither the id"),
        (site('skip = "banned"'), "neither the id"),
        (SHARED.replace('"banned"', '"basic_auth"') + site(), "another meaning"),
        (SHARED + site('route.a.path = "/.git/hooks"'), "no request can reach"),
    ],
)
def test_mistakes(workdir, config, message):
    [found] = workdir.messages(config)
    assert message in found


@pytest.mark.parametrize(("old", "new", "line"), [("192.0.2.1", "192.0.2.999", 6), ('"/.env"', '".env"', 5)])
def test_shared_mistake_is_reported_once_where_it_is_written(workdir, old, new, line):
    [found] = workdir.errors(SHARED.replace(old, new) + site() + site(name="blog"))
    assert found.line == line


def test_own_plugin_keeps_its_identity_and_sites_share_no_instance(workdir):
    sites = site('plugins = { use = "rate_limit", rate = "1/h" }') + site(name="blog")
    before, after = (workdir.load(each + sites).config.route for each in ("", SHARED))
    assert after["shop"].plugins[-1].owner == before["shop"].plugins[0].owner
    assert len({each.owner for name in ("shop", "blog") for each in after[name].plugins}) == 5


def test_header_of_a_site_wins_wherever_it_is_set(workdir):
    shared = '[site_defaults]\nplugins = { use = "headers", response.set = { X-A = "all", X-B = "all" } }\n'
    own = 'deny = "/x"\nplugins = { use = "headers", response.set.x-a = "own" }\n'
    routes = workdir.load(shared + site(own + 'route.a = { path = "/a", skip = "headers" }')).config.route
    kept = {name: list(routes[name].plugins[0].settings["response"]["set"]) for name in routes}
    assert kept == {"shop": ["X-B"], "shop._deny": ["X-B"], "shop.a": ["X-A", "X-B"]}


def test_section_is_shown_without_secrets_and_compared(workdir):
    text = (
        '[site_defaults]\ndeny = "/a"\nplugins = { use = "headers", request.set.X-Key = "hush" }\n' + site()
    )
    config = workdir.load(text).config
    shown = with_written_sites(config.model_dump(mode="json"), config, "lb.toml", {})
    assert shown["site_defaults"]["deny"] == ["/a"]
    assert "hush" not in str(shown)
    [line] = diff(config, workdir.load(text.replace('"/a"', '"/b"')).config).changed
    assert line.startswith("site.shop.deny")


def test_change_at_the_end_of_a_long_list_is_shown(workdir):
    patterns = [f"*Crawler{number}*" for number in range(50)]
    text = f'[site_defaults]\nplugins = {{ use = "header_filter", deny.user-agent = {patterns} }}\n' + site()
    old, new = (workdir.load(each).config for each in (text, text.replace("Crawler49", "Spider")))
    changes = [line.partition("user-agent ")[2] for line in diff(old, new).changed]
    assert changes == ['- ["*Crawler49*"]', '+ ["*Spider*"]']


def test_section_without_sites_is_reported(workdir):
    flat = '[listener.web]\naddress = "127.0.0.1:8080"\n[upstream.app]\nbackends = "127.0.0.1:9001"\n'
    assert any("[site_defaults] is not used" in each for each in workdir.load(flat + SHARED).warnings)


def test_rules_of_rollouts_apply(workdir):
    assert list(find_settings_requiring_token(tomllib.loads(SHARED))) == []
    tree = {"site_defaults": {"plugins": {"use": "ip_filter", "deny_file": "list"}}}
    assert "names a file" in next(find_settings_requiring_token(tree))
    for text in (SHARED + site(), site("skip = []")):
        assert level_for_rollout(text, workdir.load(text).config) == 2
