"""The settings of header_filter and the placeholders of headers, where they meet other settings."""

import pytest

SITE = '[site.shop]\nhost = "shop.test"\ntls = false\nbackends = "127.0.0.1:9001"\n'


def with_headers(settings):
    return SITE + f'plugins = {{ use = "headers", {settings} }}\n'


@pytest.mark.parametrize(
    ("placeholder", "ignored"),
    [("{target}", "ignore_query"), ("{query}", "ignore_query"), ("{header:Cookie}", "ignore_cookies")],
)
def test_backend_must_not_get_what_the_cache_ignores(workdir, placeholder, ignored):
    cache = f'cache.{ignored} = "utm_*"\n'
    [message] = workdir.messages(with_headers(f'request.set.X-A = "{placeholder}"') + cache)
    assert ignored in message
    workdir.load(with_headers('request.set.X-A = "{protocol}"') + cache)


@pytest.mark.parametrize(
    ("header", "value", "leaks"),
    [("x-debug", "{target}", True), ("x-uri", "{query}", True), ("x-uri", "{target}", False)],
)
def test_logged_header_must_not_reveal_masked_parameters(workdir, header, value, leaks):
    config = with_headers(f'response.set.{header} = "{value}"')
    config += f'[access_log]\nfields = ["response_header:{header}"]\n'
    if leaks:
        assert "without masking" in workdir.messages(config)[0]
        config += f'redact = "{header}"\n'
    workdir.load(config)


def test_header_filter_is_not_access_control(workdir):
    workdir.load(
        SITE + 'plugins = { use = "header_filter", deny.user-agent = "*Bot*" }\n'
        'route.feed = { path = "/feed/", skip = "header_filter",'
        ' plugins = { use = "rewrite", add_prefix = "/app" } }\n'
    )


def test_empty_variable_must_not_widen_a_pattern(workdir):
    config = SITE + 'plugins = { use = "header_filter", deny.user-agent = ["Mozilla/${BOT}*"] }\n'
    assert "BOT" in workdir.messages(config, {"BOT": ""})[0]
