"""
Checks that a precompressed file still holds the content of its original.

Timestamps cannot decide this. Deployments copy files in any order, rollbacks restore old dates, and
container images give all files the same date. All functions block, so they run in disk threads.
"""

# Not compiled: it runs only for a few requests.

import gzip
import importlib
import zlib
from collections.abc import Iterator
from typing import Final

from lb.proxy.disk_threads import OpenFile

COMPARED_BYTES_MAX: Final = 64 * 1024**2  # the largest original whose copies are decompressed
_PIECE_BYTES: Final = 256 * 1024


def decompresses_to_original(coding: str, copy: OpenFile, original: OpenFile, size: int) -> bool | None:
    """
    Return whether `copy` decompresses to `original`, or None if that cannot be determined.

    The result is None if the original is too large. Decompression stops at the first difference.

    Args:
        coding: The content coding of the copy, "gzip" or "br".
        copy: The compressed file.
        original: The uncompressed file.
        size: The size of the original, in bytes.
    """
    if size > COMPARED_BYTES_MAX:
        return None
    at = 0
    try:
        for piece in _gzip_pieces(copy) if coding == "gzip" else _brotli_pieces(copy):
            if piece != original.read(len(piece), at):
                return False
            at += len(piece)
    except EOFError, ValueError, zlib.error, gzip.BadGzipFile:  # The copy is truncated or damaged.
        return False
    return at == size


def _gzip_pieces(copy: OpenFile) -> Iterator[bytes]:
    with open(copy.fd, "rb", closefd=False) as raw, gzip.GzipFile(fileobj=raw) as file:
        while piece := file.read(_PIECE_BYTES):
            yield piece


def _brotli_pieces(copy: OpenFile) -> Iterator[bytes]:
    brotli = importlib.import_module("brotli")  # Most workers never need it.
    decoder, at, piece = brotli.Decompressor(), 0, b""
    while not decoder.is_finished():
        data = b""
        if not piece and decoder.can_accept_more_data():
            data = copy.read(_PIECE_BYTES, at)
            if not data:
                raise EOFError
            at += len(data)
        try:
            piece = decoder.process(data, output_buffer_limit=_PIECE_BYTES)
        except brotli.error as error:
            raise ValueError(str(error)) from None
        yield piece
