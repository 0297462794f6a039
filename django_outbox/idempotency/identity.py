"""Identify an HTTP request by its idempotency key and its content.

The client chooses the key (draft-ietf-httpapi-idempotency-key-header). The key is either a quoted
RFC 9651 string, or unquoted, as Stripe's clients send it. Only digests are stored, not the key. If
the key is random, a request's body cannot be guessed from the stored digests.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from io import SEEK_END, BytesIO
from typing import IO, Any

from django.core.exceptions import SuspiciousOperation
from django.core.files import File
from django.core.files.uploadhandler import MemoryFileUploadHandler, TemporaryFileUploadHandler
from django.http import HttpRequest
from django.http.multipartparser import MultiPartParser, MultiPartParserError
from django.utils.datastructures import MultiValueDict

from django_outbox.idempotency import compat

_CHUNK = 64 * 1024
#: The maximum length of a key, which is the same as Stripe's.
MAX_KEY = 255
_QUOTED = re.compile(r'"((?:[\x20-\x21\x23-\x5b\x5d-\x7e]|\\["\\])*)"', re.ASCII)
_BARE = re.compile(r"[\x21\x23-\x2b\x2d-\x7e]+", re.ASCII)  # Visible ASCII except quote and comma.
_ESCAPE = re.compile(r"\\(.)")


class MalformedKey(ValueError):
    """The ``Idempotency-Key`` header is invalid. The error message does not quote the header."""


def parse_key(header: str) -> str:
    """Return the key in an ``Idempotency-Key`` header, or raise ``MalformedKey``."""
    text = header.strip(" \t")
    if quoted := _QUOTED.fullmatch(text):
        key = _ESCAPE.sub(r"\1", quoted[1])
    elif _BARE.fullmatch(text):
        key = text
    else:
        raise MalformedKey(
            "is neither a quoted string (RFC 9651) nor visible ASCII without commas and quotes"
        )
    if not 1 <= len(key) <= MAX_KEY:
        raise MalformedKey(f"must have 1 to {MAX_KEY} characters")
    return key


def fingerprint(request: HttpRequest, key: str, limit: int | None = None) -> str:
    """Return the HMAC of the query string, content type and body, without consuming the body.

    It detects a key that is reused for a different request. Raise ``compat.BodyTooLarge`` if
    ``Content-Length`` or the body exceeds ``limit`` bytes.
    """
    __traceback_hide__ = True
    plain = compat.django_request(request) or request
    with suppress(ValueError):  # Django treats an invalid length as an empty body.
        if limit is not None and int(plain.META.get("CONTENT_LENGTH") or 0) > limit:
            raise compat.BodyTooLarge
    digest = hmac.new(key.encode(), digestmod=hashlib.sha256)
    head = [plain.META.get("QUERY_STRING", ""), plain.content_type or ""]
    digest.update(json.dumps(head).encode())
    for piece in _content(request, plain, limit):
        digest.update(piece)
    return digest.hexdigest()


def _content(request: Any, plain: HttpRequest, limit: int | None) -> Iterator[bytes]:
    """Yield the bytes that represent the body in the request's digest, without consuming the body.

    ``plain`` is the Django request inside a REST framework ``request``, or else ``request`` itself.
    Raise ``compat.BodyTooLarge`` if the body exceeds ``limit`` bytes.
    """
    __traceback_hide__ = True
    body = compat.cached_body(plain)
    is_consumed = body is None and compat.has_read_started(plain)
    if is_consumed:
        # Middleware or authentication has parsed the body, so the view gets only the result.
        yield from _parsed(request.POST if request is plain else request.data, request.FILES)
    stream = compat.seekable_stream(plain, limit) if body is None else BytesIO(body)
    if stream.closed:
        return
    start = stream.tell()
    try:
        # A chunked request under ASGI has no Content-Length.
        if limit is not None and stream.seek(0, SEEK_END) - start > limit:
            raise compat.BodyTooLarge
        stream.seek(start)
        if plain.content_type == "multipart/form-data" and not is_consumed:
            yield from _multipart(plain, stream)
        else:
            yield from _chunks(stream)
    finally:
        stream.seek(start)


def _multipart(request: HttpRequest, stream: Any) -> Iterator[bytes]:
    """Yield the fields and files of a multipart form, without the boundary between its parts.

    The boundary is left out because a client may choose a new one for each retry.

    The form is parsed separately, so that the view's own parsers and upload handlers run once and
    receive the whole body.
    """
    __traceback_hide__ = True
    start = stream.tell()
    handlers = [MemoryFileUploadHandler(), TemporaryFileUploadHandler()]
    try:
        fields, files = MultiPartParser(request.META, stream, handlers, request.encoding).parse()
    except MultiPartParserError, SuspiciousOperation, LookupError:
        # The form is malformed or exceeds Django's limits. The view decides whether that is an error.
        stream.seek(start)
        boundary = (request.content_params or {}).get("boundary", "")
        yield from _without(f"--{boundary}".encode(errors="replace"), _chunks(stream))
        return
    try:
        yield from _parsed(fields, files)
    finally:
        for _name, uploads in _lists(files):
            for upload in uploads:
                upload.close()


def _parsed(data: object, files: Mapping[str, Any]) -> Iterator[bytes]:
    """Yield the fields and files of a parsed body, preserving each file's read position."""
    __traceback_hide__ = True
    if isinstance(data, MultiValueDict):
        fields = [
            (name, values)
            for name, values in _lists(data)
            if name not in files or not _are_files(values)
        ]
        yield json.dumps(fields, default=repr).encode()
    else:
        yield ascii(data).encode()
    for name, uploads in _lists(files):
        for file in uploads:
            yield json.dumps([name, file.name, file.content_type, file.size]).encode()
            # An upload handler may have sent the content elsewhere.
            if file.seekable():
                position = file.tell()
                yield from file.chunks()
                file.seek(position)


def _are_files(values: list[Any]) -> bool:
    return all(isinstance(value, File) for value in values)


def _lists(values: Mapping[str, Any]) -> list[tuple[str, list[Any]]]:
    if isinstance(values, MultiValueDict):
        return sorted(values.lists())
    return [(name, [values[name]]) for name in sorted(values)]


def _chunks(stream: IO[bytes]) -> Iterator[bytes]:
    return iter(partial(stream.read, _CHUNK), b"")


def _without(delimiter: bytes, chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the chunks with each ``delimiter`` replaced by ``--``, even if it spans two chunks.

    The delimiter is a multipart boundary. Two requests that differ only in their boundary then have
    the same digest.
    """
    __traceback_hide__ = True
    rest = b""
    for chunk in chunks:
        *parts, last = (rest + chunk).split(delimiter)
        for part in parts:
            yield part + b"--"
        yield last[: -len(delimiter)]
        rest = last[-len(delimiter) :]
    yield rest
