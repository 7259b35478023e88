"""Apache's `$apr1$` password hash, the default of `htpasswd`. It is widely used but weak."""

# Not compiled: a hash function takes most of its time.

from hashlib import md5
from hmac import compare_digest
from typing import Final

MAGIC: Final = "$apr1$"
ROUNDS: Final = 1000
_ALPHABET: Final = "./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
_ORDER: Final = ((0, 6, 12), (1, 7, 13), (2, 8, 14), (3, 9, 15), (4, 10, 5))


def matches(hash_: str, password: bytes) -> bool:
    """Whether `password` matches a complete `$apr1$SALT$...` hash."""
    salt = hash_.removeprefix(MAGIC).partition("$")[0]
    return compare_digest(hash_, f"{MAGIC}{salt}${_digest(password, salt.encode())}")


def _digest(password: bytes, salt: bytes) -> str:
    inner = _md5(password + salt + password)
    data = password + MAGIC.encode() + salt
    data += (inner * (len(password) // 16 + 1))[: len(password)]
    length = len(password)
    while length:
        data += b"\0" if length & 1 else password[:1]
        length >>= 1
    found = _md5(data)
    for number in range(ROUNDS):
        odd = number & 1
        data = password if odd else found
        data += (salt if number % 3 else b"") + (password if number % 7 else b"")
        found = _md5(data + (found if odd else password))
    words = [found[a] << 16 | found[b] << 8 | found[c] for a, b, c in _ORDER]
    return "".join(_encode_base64(word, 4) for word in words) + _encode_base64(found[11], 2)


def _encode_base64(word: int, count: int) -> str:
    return "".join(_ALPHABET[word >> 6 * position & 63] for position in range(count))


def _md5(data: bytes) -> bytes:
    return md5(data, usedforsecurity=False).digest()
