"""The private parts of Django that the view for incoming webhooks needs. Canary tests cover them."""

from __future__ import annotations

from io import BytesIO

from django.http import HttpRequest


def keep_body(request: HttpRequest, body: bytes) -> None:
    """Make ``request.body``, ``request.POST`` and ``request.read()`` work after the stream was read.

    ``request.body`` does the same, but it applies ``DATA_UPLOAD_MAX_MEMORY_SIZE``.
    """
    vars(request).update(_body=body, _stream=BytesIO(body))


def kept_body(request: HttpRequest) -> bytes:
    """Return the body if ``request.body`` has been read, and otherwise empty bytes."""
    body: bytes = vars(request).get("_body", b"")
    return body
