"""Decompress the body of a received message, up to a limit."""

from __future__ import annotations

import bz2
import lzma
import zlib
from contextlib import suppress
from typing import Final

_LARGEST_DECOMPRESSED: Final = 128 * 1024 * 1024


def decompressed(body: bytes, most: int = _LARGEST_DECOMPRESSED) -> bytes:
    """Undo Celery's ``task_compression`` with gzip, bzip2 or LZMA. Return any other body unchanged.

    The result is cut off after ``most`` bytes. Events are published without compression, but that setting
    applies to calls, retries and dead letters.
    """
    for reader in (zlib.decompressobj, bz2.BZ2Decompressor, lzma.LZMADecompressor):
        with suppress(zlib.error, OSError, lzma.LZMAError):
            return reader().decompress(body, most) or body
    return body
