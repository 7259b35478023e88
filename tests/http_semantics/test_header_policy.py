"""Which headers claim an identity, and what they claim."""

import pytest

from lb.http.header_policy import is_identity_header, is_url_override_header, is_user_identity_header


@pytest.mark.parametrize(
    ("claim", "names"),
    [
        ("user", [b"iv-user", b"remote-user", b"x-forwarded-user"]),
        ("address", [b"true-client-ip", b"x-forwarded-for", b"remote-addr"]),
        ("url", [b"x-original-url", b"x-forwarded-prefix"]),
        (None, [b"accept", b"x-user-id", b"remote"]),
    ],
)
def test_identity_header_claims_a_user_an_address_or_a_url(claim: str | None, names: list[bytes]) -> None:
    for name in names:
        assert is_identity_header(name) is (claim is not None), name
        assert is_user_identity_header(name) is (claim == "user"), name
        assert is_url_override_header(name) is (claim == "url"), name
