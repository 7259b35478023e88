"""
The format of the files that list addresses, and the packed form in which workers search a list.

The packed form has the sorted boundaries of the merged address ranges, so an address is listed if an odd
number of boundaries are at or below it. It needs no Python object per network, so processes can share it.

As a program, this module packs its standard input. Its argument is the name of the setting.
"""

import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from hashlib import sha256
from ipaddress import IPv4Address
from socket import AF_INET, AF_INET6, inet_pton
from typing import Final
from zlib import crc32

from lb.net.ip import client_cidr
from lb.support.text_files import NOT_UTF8, decode_lines, decode_text, is_blank, is_garbled

DENY_FILE: Final = "deny_file"
ALLOW_FILE: Final = "allow_file"
PROXIES_FILE: Final = "trusted_proxies_file"
FILE_BYTES_MAX: Final = 64 * 1024 * 1024
ENTRIES_MAX: Final = 1_000_000
EXIT_INVALID: Final = 3  # The program's exit status for an invalid list. Its output is then the reason.
V6: Final = 1 << 128  # Added to IPv6 addresses, so that they sort after all IPv4 addresses.

# The numbers have this machine's byte order. With another order, the format number does not match.
_FORMAT: Final = 1
# The format, the numbers of entries, IPv4 boundaries and IPv6 boundaries, and the digest of the source.
_HEADER: Final = struct.Struct("=IIII32s")
_CHECKSUM: Final = struct.Struct("=I")
_LOW_64: Final = (1 << 64) - 1
_MAPPED: Final = 0xFFFF  # The upper 96 bits of an IPv4-mapped address.
_HOST_BITS_V4: Final = {  # By what follows the slash: a host mask, a network mask or a length.
    **{str(IPv4Address((1 << bits) - 1)): bits for bits in range(33)},
    **{str(IPv4Address((1 << 32) - (1 << bits))): bits for bits in range(33)},
    **{str(32 - bits): bits for bits in range(33)},
}
_HOST_BITS_V6: Final = {str(length): 128 - length for length in range(129)}


class PackedNetworks:
    """
    Searches the result of `pack_list` in place. Raises ValueError if `data` is damaged.

    Attributes:
        entries: The number of addresses and networks in the source, including duplicates.
        source_digest: The SHA-256 digest of the source.
    """

    def __init__(self, data: memoryview) -> None:
        body, checksum = data[: -_CHECKSUM.size], data[-_CHECKSUM.size :]
        if len(body) < _HEADER.size or checksum != _CHECKSUM.pack(crc32(body)):
            raise ValueError("the packed list is damaged")
        version, entries, count_v4, count_v6, digest = _HEADER.unpack_from(body)
        arrays = body[_HEADER.size :]
        if version != _FORMAT or len(arrays) != 16 * count_v6 + 4 * count_v4:
            raise ValueError("the packed list has another version's format")
        self.entries: int = entries
        self.source_digest: bytes = digest
        self._high = arrays[: 8 * count_v6].cast("Q")
        self._low = arrays[8 * count_v6 : 16 * count_v6].cast("Q")
        self._ipv4 = arrays[16 * count_v6 :].cast("I")

    def has(self, address: int) -> bool:
        """Whether an address is listed. An IPv6 address must have `V6` added."""
        if address < V6:
            return bisect_right(self._ipv4, address) & 1 == 1
        high = address >> 64 & _LOW_64
        end = bisect_right(self._high, high)
        if end and self._high[end - 1] == high:
            end = bisect_right(self._low, address & _LOW_64, bisect_left(self._high, high, 0, end), end)
        return end & 1 == 1


def pack_list(content: bytes, setting: str) -> bytes:
    """Return the packed form of a list. The arguments and errors are those of `parse_list`."""
    networks_v4, networks_v6 = parse_list(content, setting)
    entries = len(networks_v4) + len(networks_v6)
    ipv4, ipv6 = _boundaries(networks_v4, 32), _boundaries(networks_v6, 128)
    header = _HEADER.pack(_FORMAT, entries, len(ipv4), len(ipv6), sha256(content).digest())
    high, low = array("Q", [each >> 64 for each in ipv6]), array("Q", [each & _LOW_64 for each in ipv6])
    body = b"".join((header, high, low, array("I", ipv4)))
    return body + _CHECKSUM.pack(crc32(body))


def parse_list(content: bytes, setting: str) -> tuple[list[int], list[int]]:
    """
    Return a list's IPv4 and IPv6 networks, each as `first address << 8 | number of host bits`.

    Args:
        content: One address or network on each line. A comment starts with `#` or `;`.
        setting: `DENY_FILE` widens an entry with host bits to its network, and an IPv6 address to its
            whole client. `ALLOW_FILE` grants access, so it widens nothing, may be blank, and must
            otherwise end with a line break. `PROXIES_FILE` widens nothing either.

    Raises:
        ValueError: The list is invalid. The message quotes nothing, because a rollout can name any file.
    """
    _check_whole_file(content, setting)
    ipv4: list[int] = []
    ipv6: list[int] = []
    widens = setting == DENY_FILE
    for number, line in enumerate(decode_lines(content), 1):
        entry = _without_comment(line)
        if not entry:
            continue
        try:
            first, host_bits, bits = _parse_entry(entry, widens)
        except OSError, ValueError, KeyError:
            raise ValueError(
                f"line {number} is not an IP address or a network{_evident_cause(entry)}"
            ) from None
        if host_bits == bits:
            raise ValueError(f"line {number} would match every client")
        masked = first >> host_bits << host_bits
        if masked != first and not widens:
            raise ValueError(f"line {number} has host bits set, so it could be an address or a network")
        (ipv4 if bits == 32 else ipv6).append(masked << 8 | host_bits)
        if number > ENTRIES_MAX and len(ipv4) + len(ipv6) > ENTRIES_MAX:
            raise ValueError(f"the file has more than {ENTRIES_MAX:,} entries")
    return ipv4, ipv6


def finish_last_line(content: bytes, read_previous: Callable[[], bytes]) -> tuple[bytes, bool]:
    """
    Return the lines of an allow file that apply, and whether an entry was left out.

    A last line without a line break may have been cut short into a stranger's address, so it applies only
    if the previous list has the same entry. If that line is invalid, `content` is returned unchanged.
    """
    start = max(content.rfind(b"\n"), content.rfind(b"\r")) + 1
    last = content[start:]
    if not last:
        return content, False
    try:
        parse_list(last + b"\n", ALLOW_FILE)
    except ValueError:
        return content, False
    entry = _without_comment(decode_text(last, "replace"))
    if not entry or entry in map(_without_comment, decode_lines(read_previous())):
        return content + b"\n", False
    return content[:start], True


def _evident_cause(entry: str) -> str:
    """Return what a spreadsheet or an editor has done to an invalid entry, as the end of a message."""
    if is_garbled(entry):
        return f": {NOT_UTF8}"
    if not entry.isascii():
        return ": it has a character that is not ASCII, which may be invisible"
    return ": remove its quotes or commas" if '"' in entry or "," in entry else ""


def _without_comment(line: str) -> str:
    return (line.partition("#")[0].partition(";")[0] if "#" in line or ";" in line else line).strip()


def _check_whole_file(content: bytes, setting: str) -> None:
    """Raise ValueError if a file is too large, or if it may be incomplete in a way that admits strangers."""
    if len(content) > FILE_BYTES_MAX:
        raise ValueError(f"the file is larger than {FILE_BYTES_MAX >> 20} MiB")
    if is_blank(content):
        if setting == DENY_FILE:
            raise ValueError("the file is empty (for an empty list, write only a # comment)")
    elif setting == ALLOW_FILE and not content.endswith((b"\n", b"\r", b"\0")):  # UTF-16 fails later.
        # Cut short, 198.51.100.57 becomes another client's address.
        raise ValueError("the last line has no line break, so it may have been cut short")


def _parse_entry(entry: str, widens: bool) -> tuple[int, int, int]:
    """Return an entry's address, its host bits and its family's bits. `ipaddress` is five times as slow."""
    text, slash, length = entry.partition("/")
    if ":" not in text:
        return int.from_bytes(inet_pton(AF_INET, text)), _HOST_BITS_V4[length] if slash else 0, 32
    address = int.from_bytes(inet_pton(AF_INET6, text))
    if widens and not slash:
        return _parse_entry(client_cidr(text), widens)
    host_bits = _HOST_BITS_V6[length] if slash else 0
    if address >> 32 == _MAPPED and host_bits <= 32:
        return address & 0xFFFF_FFFF, host_bits, 32
    return address, host_bits, 128


def _boundaries(networks: list[int], bits: int) -> list[int]:
    """Merge networks into ranges, and return the first address inside and after each one."""
    boundaries: list[int] = []
    reached = -1
    for network in sorted(networks):
        first = network >> 8
        end = first + (1 << (network & 0xFF))
        if first > reached:
            boundaries += first, end
            reached = end
        elif end > reached:
            boundaries[-1] = reached = end
    if reached == 1 << bits:  # No address follows this range.
        boundaries.pop()
    return boundaries


if __name__ == "__main__":
    try:
        sys.stdout.buffer.write(pack_list(sys.stdin.buffer.read(), sys.argv[1]))
    except ValueError as error:
        sys.stdout.write(str(error))
        sys.exit(EXIT_INVALID)
