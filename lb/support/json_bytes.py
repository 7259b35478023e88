"""JSON encoding for results that stay in memory."""

import orjson


def dumps_to_keep(value: object, option: int | None = None) -> bytes:
    """
    Encode like `orjson.dumps`, into an object that occupies no more memory than its length.

    orjson returns its whole work buffer, which has at least 4 KiB and can be twenty times as long as the
    JSON. A limit on the total `len` of such results would therefore not limit their memory.
    """
    return bytes(memoryview(orjson.dumps(value, option=option)))
