"""A container does not get another one's requests through the labels of its image."""

from itertools import permutations
from typing import Any, NamedTuple

import pytest

from lb.discovery.container_labels import AddressPolicy
from lb.discovery.docker import ContainerTracker, RegistrationPlan

APP = {"lb.upstream": "app"}
SHOP = {"lb.upstream": "apps", "lb.host": "shop.example.com"}
SECOND_PORT = {"lb.x.upstream": "private", "lb.x.host": "a.example.com, SHOP.example.com", "lb.x.port": "81"}


class Run(NamedTuple):
    """A container, with the labels that it was given and those of its image, if that can be read."""

    name: str
    own: dict[str, str]
    inherited: dict[str, str] | None
    image: str = ""

    def summary(self) -> dict[str, Any]:
        labels = {"lb.port": "80", **(self.inherited or {}), **self.own}
        return {
            "Id": self.name,
            "Labels": labels,
            "Image": self.image or f"registry.example:5000/{self.name}",
        }

    def inspect(self, tracker: ContainerTracker, year: int = 2020) -> None:
        details = {
            "Name": f"/{self.name}",
            "Config": self.summary(),
            "HostConfig": {},
            "State": {"Status": "running", "StartedAt": f"{year}-01-01T00:00:00Z"},
            "NetworkSettings": {"Networks": {"web": {"IPAddress": "172.18.0.2"}}},
        }
        tracker.apply_details(self.name, details, image_labels=self.inherited)


def plan_of(tracker: ContainerTracker) -> RegistrationPlan:
    return tracker.plan("host", dict.fromkeys(("app", "apps", "private"), True), {}, ("apps", "private"))


def registered(tracker: ContainerTracker) -> str:
    names = (f"{each.container}:{each.host.partition('.')[0]}" for each in plan_of(tracker).wanted.values())
    return " ".join(sorted(each.rstrip(":") for each in names))


@pytest.mark.parametrize(
    ("runs", "expected"),
    [
        ([Run("a", APP, {}), Run("b", {}, APP)], "a"),
        ([Run("a", APP, {"lb.upstream": "other"}), Run("b", {}, APP)], "a"),
        ([Run("a", APP | {"lb.weight": "wrong"}, {}), Run("b", {}, APP)], ""),
        ([Run("a", SHOP, {}), Run("b", {"lb.upstream": "apps"}, {"lb.host": "shop.example.com"})], "a:shop"),
        ([Run("a", SHOP, {}), Run("b", APP, SECOND_PORT)], "a:shop b b:a"),
        ([Run("a", APP, {}, "sha256:1"), Run("b", {}, APP, "sha256:2")], "a"),
        # The exceptions.
        ([Run("a", {}, APP), Run("b", APP, APP)], "a b"),
        ([Run("a", SHOP, {}), Run("b", {"lb.host": "b.example.com"}, SHOP)], "a:shop b:b"),
        ([Run("a", SHOP, {}), Run("b", {}, SHOP | {"lb.host": "b.example.com"})], "a:shop b:b"),
        ([Run("a", APP, {}, "me/app:1"), Run("b", {}, APP, "me/app:2@sha256:0a")], "a b"),
        ([Run("a", APP, None), Run("b", {}, APP)], "a b"),
        ([Run("a", APP, {}), Run("b", APP, None)], "a b"),
    ],
)
def test_an_inherited_claim_yields_to_the_operators_own(runs: list[Run], expected: str) -> None:
    for order in permutations(runs):
        tracker = ContainerTracker(AddressPolicy())
        for each in order:
            each.inspect(tracker)

        assert registered(tracker) == expected


def test_a_claim_is_neither_granted_before_nor_after_the_other_container() -> None:
    tracker, shop, other = ContainerTracker(AddressPolicy()), Run("shop", APP, {}), Run("other", {}, APP)
    tracker.apply_list([shop.summary(), other.summary()])

    other.inspect(tracker)
    assert not registered(tracker), "the details of shop have not arrived"
    shop.inspect(tracker)
    [message] = plan_of(tracker).skipped
    assert "only its image sets lb.upstream to app, which was given to container shop" in message

    tracker.apply_details("shop", None)
    other.inspect(tracker)
    assert not registered(tracker), "shop is being replaced"
    other.inspect(tracker, year=2021)
    assert registered(tracker) == "other"
