"""The hooks of the `request_id` plugin."""

import re
from collections.abc import Callable
from typing import Final

from lb.net.cidr import Networks
from lb.plugin.message_state import (
    RequestState,
    ResponseState,
    client_request_id_of,
    headers_of_response,
    request_id_of,
)

_VALID_ID: Final = re.compile(r"[A-Za-z0-9._:+/=-]{8,128}")
# The version and the variant of a random UUID (RFC 9562 5.4). `uuid.UUID` takes five times as long.
_RANDOM_BITS: Final = 0xFFFFFFFF_FFFF_0FFF_3FFF_FFFFFFFFFFFF
_FIXED_BITS: Final = 0x00000000_0000_4000_8000_000000000000


class RequestIds:
    """
    Assigns and returns request IDs.

    Args:
        random_bits: Returns a number with that many random bits.
        id_format: The plugin's setting `format`.
        echo: The response header for the ID.
        accept_from: The clients whose own IDs are used. It is empty for all clients, and None for none.
    """

    def __init__(
        self, random_bits: Callable[[int], int], id_format: str, echo: str, accept_from: Networks | None
    ) -> None:
        self._random_bits = random_bits
        self._generates = id_format != "plain"
        self._has_hyphens = id_format == "uuid"
        self._echo = echo
        self._accept_from = accept_from

    def on_request(self, req: RequestState) -> None:
        """Use the client's ID if it is acceptable, or else one in the configured format."""
        chosen = self._accepted_id(req)
        if chosen is None and self._generates:
            chosen = self._new_uuid()
        if chosen is not None:
            req._id, req.touched = chosen, True

    def on_response(self, req: RequestState, res: ResponseState) -> None:
        """Return the request ID to the client."""
        headers_of_response(res).set(self._echo, request_id_of(req))

    def _accepted_id(self, req: RequestState) -> str | None:
        trusted = self._accept_from
        if trusted is None:
            return None
        claimed = client_request_id_of(req)
        if claimed is None or _VALID_ID.fullmatch(claimed) is None:
            return None
        is_trusted = not trusted or req._origin.client_info.verified_address in trusted
        return claimed if is_trusted else None

    def _new_uuid(self) -> str:
        random_bits = self._random_bits
        digits = (random_bits(128) & _RANDOM_BITS | _FIXED_BITS).to_bytes(16, "big").hex()
        if not self._has_hyphens:
            return digits
        return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"
