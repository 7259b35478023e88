"""The format of the cache, which decides whether another version of Accord may take over its entries."""

import marshal
from typing import Final

# Increment this whenever a release changes the layout of the ring or of an entry, the meaning of a cache
# key, or what may be cached. Otherwise the next version would serve a response that it would not store.
# tests/proxy/test_cache_format.py notices a new layout, but not a new rule.
_NUMBER: Final = 2

CACHE_FORMAT: Final = f"{_NUMBER}.{marshal.version}"
