"""
Validation of a listener's `tls_ciphers`.

OpenSSL silently skips the entries of a cipher list that it does not know, so each one is checked here.
"""

import re
from collections.abc import Sequence
from typing import Final

from lb.config.values.value_errors import quote_value, value_error
from lb.config.values.value_types import ValueType
from lb.net.tls import usable_server_ciphers

_SEPARATORS: Final = re.compile(r"[:,; ]+")
_ENTRY: Final = re.compile(r"[!+-]?[A-Za-z0-9][A-Za-z0-9_.+-]*|@STRENGTH")
_EXAMPLE: Final = 'use OpenSSL\'s names, such as "ECDHE-RSA-AES128-GCM-SHA256" or "ECDHE+AESGCM"'


class CipherList(ValueType):
    """One entry of an OpenSSL cipher list, or several that are separated by colons."""

    description = 'OpenSSL cipher list, such as "ECDHE+AESGCM"'

    def parse(self, value: object) -> str:
        """Accept a list in which every entry that adds cipher suites adds a usable one."""
        text = self.require_str(value)
        for entry in _SEPARATORS.split(text.strip(":,; ")):
            _check_entry(entry)
        return text


def _check_entry(entry: str) -> None:
    name = quote_value(entry)
    if entry.startswith("@SECLEVEL"):
        raise value_error(f"{name} is not supported, because OpenSSL's security level is fixed", "remove it")
    if _ENTRY.fullmatch(entry) is None:
        raise value_error(f"{name} is not a valid entry of a cipher list", _EXAMPLE)
    if entry.lstrip("!+-").startswith("TLS_"):
        raise value_error(
            f"{name} has no effect, because TLS 1.3 cipher suites cannot be changed",
            f"remove it; for TLS 1.2, {_EXAMPLE}",
        )
    # Published lists exclude ciphers that OpenSSL no longer has, as in "!RC4", which does no harm.
    if entry[0] in "!+-@" or usable_server_ciphers([entry]):
        return
    if re.match(r"k?(DHE|EDH)\b", entry):
        raise value_error(
            f"{name} has no effect, because Accord does not support finite-field Diffie-Hellman",
            "remove the DHE entries; clients use ECDHE instead",
        )
    raise value_error(f"{name} matches no cipher suite that a listener can use", f"remove it, or {_EXAMPLE}")


def check_cipher_selection(entries: Sequence[str], tls_min: str) -> None:
    """Raise a validation error unless a listener with this `tls_min` would use one of the suites."""
    if tls_min == "1.3":
        raise value_error(
            'tls_ciphers has no effect while tls_min is "1.3", because it applies only to TLS 1.2',
            "remove one of them",
            at=("tls_ciphers",),
        )
    if not usable_server_ciphers(entries):
        raise value_error(
            "tls_ciphers leaves no cipher suite enabled, so every TLS 1.2 handshake would fail",
            'start with the suites to enable, such as "ECDHE+AESGCM", or set tls_min = "1.3"',
            at=("tls_ciphers",),
        )
