"""A test helper that posts a webhook as its sender would."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from time import time
from typing import Any, Final
from urllib.parse import urlsplit
from uuid import uuid4

from django.urls import resolve
from django.utils.datastructures import CaseInsensitiveMapping
from django.utils.encoding import iri_to_uri

from django_outbox.foundation.libraries.json_encoder import ExactJSONEncoder
from django_outbox.webhooks.incoming.senders import sender_named
from django_outbox.webhooks.incoming.verifiers import WebhookRequest

__all__ = ["post_webhook"]

_JSON, _FORM = "application/json", "application/x-www-form-urlencoded"
#: How the body of a form starts.
_FIELD: Final = re.compile(rb"[\w.%+-]+=")


def post_webhook(
    client: Any,
    path: str,
    event_type: str,
    payload: Any = None,
    *,
    event_id: str | None = None,
    secret: str | None = None,
    timestamp: int | None = None,
    headers: Mapping[str, str] | None = None,
) -> Any:
    """Post a correctly signed webhook to a URL that ``webhook_view()`` serves.

    :param client: Django's test ``Client``. With an ``AsyncClient``, await the result.
    :param path: The path of the URL, which determines the sender.
    :param event_type: The type of the event, such as ``"invoice.paid"``.
    :param payload: The body, as a value that can be written as JSON. If the sender puts the id or the type in
        the body, they are added. Bytes are sent unchanged.
    :param event_id: The sender's id of the event. The default is a new one. Repeat an id to test a duplicate.
    :param secret: The secret to sign with. The default is the first of the sender's ``SECRETS``.
    :param timestamp: The signed time in Unix seconds. The default is now.
    :param headers: More headers for the request.
    :returns: The response.
    :raises Resolver404: If the path matches no URL pattern.
    :raises ValueError: If the path leads to a view that is not a webhook view, or there is no secret to sign with.
    """
    name = getattr(resolve(urlsplit(str(path)).path).func, "webhook_sender", None)
    if name is None:
        raise ValueError(f"The path {path!r} does not lead to a view from webhook_view().")
    sender = sender_named(name)
    if secret is None:
        if not sender.secrets:
            raise ValueError(
                f"The sender {name!r} has no 'SECRETS'. Pass secret= to post_webhook()."
            )
        secret = sender.secrets[0]
    event_id = event_id or f"evt_{uuid4().hex}"
    body = payload
    if not isinstance(body, bytes):
        body = sender.verifier.test_body(
            {} if payload is None else payload, event_id=event_id, event_type=event_type
        )
    if not isinstance(body, bytes):
        body = json.dumps(body, cls=ExactJSONEncoder).encode()
    given = CaseInsensitiveMapping(headers or {})
    base_url = sender.base_url or f"http://{given.get('Host') or _host_of(client)}"
    content_type = given.get("Content-Type") or (_FORM if _FIELD.match(body) else _JSON)
    request = sender.verifier.signed_test_request(
        WebhookRequest({"Content-Type": content_type}, body, base_url + iri_to_uri(str(path))),
        secret,
        event_id=event_id,
        event_type=event_type,
        timestamp=int(time()) if timestamp is None else timestamp,
    )
    sent = {name.lower(): value for name, value in (*request.headers.items(), *given.items())}
    return client.post(
        request.url.removeprefix(base_url),
        request.body,
        content_type=sent.pop("content-type", content_type),
        headers=sent,
    )


def _host_of(client: Any) -> str:
    defaults = getattr(client, "defaults", {})
    return str(defaults.get("HTTP_HOST") or defaults.get("SERVER_NAME") or "testserver")
