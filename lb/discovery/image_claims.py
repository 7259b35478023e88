"""
Keeps a container from taking another one's requests through labels that it has only inherited.

Docker reports an image's labels as those of its containers. An image from a third party, or one that was
built from another application's, can therefore name an upstream or a host that the operator never gave it.
A label is the operator's own if the image lacks it or has another value.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from lb.discovery.container_labels import LabelError, LabelledBackend, listed_host_names
from lb.support.fast_dataclass import dataclass


class LabelClaim(NamedTuple):
    """What a label set asks for: a host name (the key `host`) or, without one, an upstream (`upstream`)."""

    key: str
    name: str


@dataclass(frozen=True, slots=True)
class Claims:
    """
    The claims of one container.

    Attributes:
        repository: The name of its image, without a tag or digest, or "" if it is unknown.
        own: The claims that the operator has made.
        inherited: The claims that come from its image, each with its label.
    """

    repository: str = ""
    own: frozenset[LabelClaim] = frozenset()
    inherited: frozenset[tuple[str, LabelClaim]] = frozenset()

    def lost_to(self, other: Claims) -> set[LabelClaim]:
        """Return the inherited claims that the other container makes itself."""
        # One application's labels may move into its image from one version to the next.
        if self.repository and self.repository == other.repository:
            return set()
        return {claim for _, claim in self.inherited if claim in other.own}


def read_claims(image: str, labels: Mapping[str, str], image_labels: Mapping[str, str] | None) -> Claims:
    """Return a container's claims. Without `image_labels` their origin is unknown, so none is returned."""
    if image_labels is None:
        return Claims()
    found = set(_claims_with_labels(labels))
    inherited = frozenset(each for each in found if image_labels.get(each[0]) == labels[each[0]])
    return Claims(_repository(image), frozenset(claim for _, claim in found - inherited), inherited)


def _claims_with_labels(labels: Mapping[str, str]) -> Iterator[tuple[str, LabelClaim]]:
    for label, upstream in labels.items():
        if label.startswith("lb.") and label.endswith(".upstream"):
            host_label = label.removesuffix("upstream") + "host"
            if host_label in labels:
                yield from (
                    (host_label, LabelClaim("host", each)) for each in listed_host_names(labels[host_label])
                )
            else:
                yield label, LabelClaim("upstream", upstream)


def _repository(image: str) -> str:
    """Remove the tag and digest from a reference such as "registry.example:5000/shop:2@sha256:0a1b"."""
    if image.startswith("sha256:"):
        return ""  # Only an ID.
    directory, slash, name = image.partition("@")[0].rpartition("/")
    return directory + slash + name.partition(":")[0]


def inherited_claim(backend: LabelledBackend, claims: Claims) -> LabelClaim | None:
    """Return the claim of one of a container's backends, if it comes from the image."""
    claim = LabelClaim("host", backend.host) if backend.host else LabelClaim("upstream", backend.upstream)
    return claim if (backend.prefix + claim.key, claim) in claims.inherited else None


def lost_claim_error(backend: LabelledBackend, claim: LabelClaim, owner: str) -> LabelError:
    """Explain why a backend is skipped. `owner` names the container that has made the claim itself."""
    return LabelError(
        f"only its image sets {backend.prefix}{claim.key} to {claim.name},"
        f" which was given to container {owner}",
        "if it should get these requests too, remove the label from the image, and set it on the container",
    )
