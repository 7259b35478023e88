"""`lb config diff` tells routes apart although the instance hides the values of their conditions."""

import pytest

from edits.site_cluster import backends, load_text, site
from harness.registries import new_registry
from lb.config.sections.schema import Config
from lb.config.values.secrets import ALLOW_REDACTED
from lb.edits.comparison import Routing
from lb.edits.hidden_values import find_ambiguous_routes, restore_hidden_values
from lb.edits.preview import find_traffic_changes


def tenant(name: str, key: str, letters: str) -> str:
    return f'[site.shop.route.{name}]\nheader.x-key = "{key * 20}"\n{backends(letters)}'


def config(*routes: str) -> Config:
    return load_text(site("shop", backends("e")) + "".join(routes)).config


def redacted(full: Config) -> Config:
    return Config.model_validate(full.model_dump(mode="json"), context=ALLOW_REDACTED)


ONE, TWO = tenant("one", "1", "a"), tenant("two", "2", "b")


@pytest.mark.parametrize(
    ("edited", "ambiguous"),
    [
        ((tenant("one", "1", "c"), TWO), []),
        ((TWO, ONE), []),
        ((TWO,), []),
        ((ONE, TWO, tenant("three", "3", "c")), []),
        ((TWO, tenant("first", "1", "a")), []),
        ((tenant("first", "1", "a"), tenant("second", "2", "b")), ["shop.one", "shop.two"]),
    ],
)
def test_redacted_configs_give_the_result_of_the_real_ones(
    edited: tuple[str, ...], ambiguous: list[str]
) -> None:
    old, new = config(ONE, TWO), config(*edited)
    restored = restore_hidden_values(redacted(old), redacted(new), new)

    found, real = (
        find_traffic_changes(*(Routing(x, new_registry()) for x in each)) for each in (restored, (old, new))
    )

    assert found == real
    assert all(each.requests == "header x-key = ***" for each in found)
    assert find_ambiguous_routes(redacted(old), redacted(new)) == ambiguous
