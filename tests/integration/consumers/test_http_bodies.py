"""@idempotent_request does not change what a view reads from the request, or which requests it accepts."""

import hashlib
import hmac
import json
from io import BytesIO

import pytest
from django.core.exceptions import SuspiciousOperation
from django.core.files.uploadedfile import SimpleUploadedFile
from django.core.files.uploadhandler import TemporaryFileUploadHandler
from django.core.handlers.asgi import ASGIRequest
from django.http import HttpResponse, RawPostDataException
from django.http.multipartparser import MultiPartParserError
from django.test import RequestFactory
from django.test.client import encode_multipart

from django_outbox.consumers import idempotent_request
from django_outbox.idempotency.identity import fingerprint
from django_outbox.idempotency.reservation import REPLAYED
from tests.support.databases import on_sqlite

pytestmark = on_sqlite

LIMIT = 1000
LARGE = 70 * LIMIT


@pytest.fixture(autouse=True)
def limits(settings, database):
    settings.DATA_UPLOAD_MAX_MEMORY_SIZE = settings.FILE_UPLOAD_MAX_MEMORY_SIZE = LIMIT
    settings.DATA_UPLOAD_MAX_NUMBER_FIELDS = 5


def form(data, boundary):
    return encode_multipart(boundary, data), f"multipart/form-data; boundary={boundary}"


def upload(content):
    return {"name": "Jane", "file": SimpleUploadedFile("a.txt", content)}


#: Each makes a body and its content type from one character of content and a boundary.
BODIES = {
    "json": lambda x, _: (json.dumps([x]).encode(), "application/json"),
    "large": lambda x, _: (x.encode() * LARGE, "application/octet-stream"),
    "urlencoded": lambda x, _: (f"a={x}".encode(), "application/x-www-form-urlencoded"),
    "file": lambda x, boundary: form(upload(x.encode()), boundary),
    "large file": lambda x, boundary: form(upload(x.encode() * LARGE), boundary),
    "large field": lambda x, boundary: form({"a": x * LARGE, "b": "end"}, boundary),
    "many fields": lambda x, boundary: form({"a": [x] * 20}, boundary),
    "no boundary": lambda x, _: (x.encode(), "multipart/form-data"),
}


def wsgi(method, body, content_type, key):
    headers = {"Idempotency-Key": key} if key else {}
    return RequestFactory().generic(method, "/", body, content_type, headers=headers)


def asgi(method, body, content_type, key):
    headers = {"host": "testserver", "content-type": content_type, "content-length": str(len(body))}
    headers |= {"idempotency-key": key} if key else {}
    encoded = [(name.encode(), value.encode()) for name, value in headers.items()]
    scope = {"method": method, "path": "/", "headers": encoded, "client": ["127.0.0.1", 1]}
    return ASGIRequest(scope, BytesIO(body))


def read_form(request):
    files = {name: (type(file), file.read()) for name, file in request.FILES.items()}
    return dict(request.POST.lists()), files


def read_with_own_handler(request):
    request.upload_handlers = [TemporaryFileUploadHandler(request)]
    return read_form(request)


READERS = [
    lambda request: request.body,
    lambda request: request.read(),
    lambda request: request.META.get("wsgi.input", request).read(),
    lambda request: (read_form(request), request.body),
    lambda request: None,
    list,
    read_form,
    read_with_own_handler,
]


def send(request, reader=lambda request: None):
    """Return the response, and what the view read or the class of the error that it got."""
    seen = []

    @idempotent_request(methods=["POST", "PUT", "PATCH", "DELETE"])
    def view(request):
        try:
            seen.append(reader(request))
        except (SuspiciousOperation, MultiPartParserError, RawPostDataException) as error:
            seen.append(type(error))
        return HttpResponse()

    try:
        return view(request), seen
    finally:
        request.close()


@pytest.mark.parametrize("kind", BODIES)
@pytest.mark.parametrize("server", [wsgi, asgi])
def test_the_view_reads_the_same_with_a_key_as_without(server, kind):
    body = BODIES[kind]("x", "boundary")
    for method in ("POST", "PATCH"):
        for number, reader in enumerate(READERS):
            _, expected = send(server(method, *body, None), reader)
            _, seen = send(server(method, *body, f"key-{number}"), reader)
            assert seen == expected, (method, number)


@pytest.mark.parametrize("kind", BODIES)
@pytest.mark.parametrize("method", ["POST", "PUT"])
def test_a_retry_is_recognised_and_other_content_is_refused(method, kind):
    send(wsgi(method, *BODIES[kind]("x", "one"), "key"))
    again, seen = send(asgi(method, *BODIES[kind]("x", "another-boundary"), "key"))
    assert (again[REPLAYED], seen) == ("true", [])
    other, _ = send(wsgi(method, *BODIES[kind]("y", "one"), "key"))
    assert other.status_code == 422


def test_a_form_that_middleware_has_parsed_is_the_same_request():
    def parsed(content):
        request = wsgi("POST", *form(upload(content), "one"), "key")
        request.FILES["file"].read(2)
        return request

    assert send(parsed(b"text"), lambda request: request.FILES["file"].read())[1] == [b"xt"]
    assert send(wsgi("POST", *form(upload(b"text"), "two"), "key"))[0][REPLAYED] == "true"
    assert send(parsed(b"test"))[0].status_code == 422


def test_the_view_gets_the_rest_of_a_stream_that_middleware_has_begun():
    request = wsgi("POST", b"head, rest", "text/plain", "key")
    request.read(6)
    assert send(request, lambda request: request.read())[1] == [b"rest"]


@pytest.mark.parametrize(
    ("body", "content"),
    [
        ((b"[1]", "application/json"), b'["", "application/json"][1]'),
        (
            form(upload(b"text"), "one"),
            b'["", "multipart/form-data"][["name", ["Jane"]]]["file", "a.txt", "text/plain", 4]text',
        ),
    ],
    ids=["json", "form"],
)
def test_fingerprints_match_those_that_are_stored_already(body, content):
    found = fingerprint(wsgi("POST", *body, "key"), "key")
    assert found == hmac.new(b"key", content, hashlib.sha256).hexdigest()
