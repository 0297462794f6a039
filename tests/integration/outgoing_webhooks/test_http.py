"""URLs, an endpoint's own headers, and the sloppy answers of real receivers."""

import ssl
from base64 import b64encode
from contextlib import closing

import pytest
import trustme
from django.core.exceptions import ValidationError
from django.db import connection

from django_outbox import webhooks
from django_outbox.webhooks.models import Attempt, Endpoint
from tests.support.webhook_receiver import Receiver
from tests.support.webhooks import place, send

pytestmark = pytest.mark.slow


OK = b"HTTP/1.1 200 OK\r\n"
ANSWERS = {
    "/long-header": (OK + b"X: " + b"x" * 100_000 + b"\r\n\r\n", 200),
    "/many-headers": (OK + b"X: x\r\n" * 1000 + b"\r\n", 200),
    "/odd-header": (OK + b"no colon\r\n\r\n", 200),
    "/surplus": (OK + b"Content-Length: 2\r\n\r\nreceived", 200),
    "/two-lengths": (OK + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nok", 200),
    "/bad-chunk": (OK + b"Transfer-Encoding: chunked\r\n\r\nreceived", 200),
    "/cut-off": (OK, 200),
    "/body-after-204": (b"HTTP/1.1 204 No Content\r\nContent-Length: 2\r\n\r\nok", 204),
    "/hints": (b"HTTP/1.1 103 Hints\r\nLink: <a>\r\n\r\n" + OK + b"no colon\r\n\r\n", 200),
    "/failure": (b"HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n" + OK + b"!\r\n\r\n", 500),
    "/only-hints": (b"HTTP/1.1 103 Hints\r\n" + OK, None),
    "/no-status": (b"HTTP/1.1 2000\r\n\r\n", None),
}


def test_the_status_line_decides_whatever_follows_it(endpoint, receiver):
    made = {}
    for path, (answer, _) in ANSWERS.items():
        receiver.answers[path] = lambda request, out, answer=answer: out.write(answer) and None
        made[path] = endpoint(path)
    place(), send()
    for path, (_, status) in ANSWERS.items():
        attempt = made[path].attempts.get()
        assert (path, attempt.status_code, not attempt.error) == (
            path,
            status,
            status in (200, 204),
        )


def test_the_surplus_of_an_answer_does_not_spoil_the_next_one(endpoint, receiver):
    def answer(request, out):
        if request.data["n"]:
            out.write(b"the end of the previous body")
        return 200

    receiver.answers["/"] = answer
    endpoint(max_concurrency=1), place(n=0), place(n=1), send()
    assert receiver.connections == 1
    assert list(Attempt.objects.values_list("error", flat=True)) == ["", ""]


def test_only_the_characters_outside_ascii_are_encoded(endpoint, receiver):
    endpoint("/é/../%7e%2f?t=a%2Fb%3d+[ü]&%zz#part"), place(), send()
    assert receiver.requests[0].path == "/%C3%A9/../%7e%2f?t=a%2Fb%3d+[%C3%BC]&%zz"


def test_an_international_host_name_is_encoded(database, receiver, configure):
    configure(PROXY=receiver.url())
    webhooks.create_endpoint(owner="a", url="http://Straße.test/?a=%2f", topics=["#"])
    place(), send()
    assert receiver.requests[0].path == "http://xn--strae-oqa.test/?a=%2f"


@pytest.mark.parametrize(
    ("written", "sent"),
    [("ada:5%E2%82%AC", "ada:5€".encode()), ("é:€%40", "é:€@".encode()), ("a%E9", b"a\xe9:")],
)
def test_credentials_are_sent_with_their_own_bytes(database, receiver, written, sent):
    webhooks.create_endpoint(owner="a", url=receiver.url(host=f"{written}@127.0.0.1"), topics=["#"])
    place(), send()
    assert receiver.requests[0].headers["authorization"] == f"Basic {b64encode(sent).decode()}"


def test_headers_are_encrypted_and_stay_with_their_host(endpoint, receiver):
    made = endpoint(headers={"authorization": "Bearer private"})
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT secret_headers FROM {Endpoint._meta.db_table}")
        assert "private" not in cursor.fetchone()[0]
    assert Endpoint.objects.get().header_names == ["authorization"]
    for change in (
        {"url": receiver.url("/other", "user:password@127.0.0.1")},
        {"url": receiver.url(host="hooks.test")},
        {"url": receiver.url(), "headers": {"Authorization": "new"}},
        {"headers": {}},
    ):
        webhooks.update_endpoint(made, **change), place(), send()
    sent = [each.headers.get("authorization") for each in receiver.requests]
    assert sent == ["Bearer private", None, "new", None]


@pytest.mark.parametrize(
    "headers",
    [
        *(
            {name: "private"}
            for name in ("HOST", "Webhook-Id", "webhook_signature", "Content-Length")
        ),
        *({name: "private"} for name in ("Connection", "TE", "Proxy-Authorization", "User-Agent")),
        *({"X": value} for value in ("private\r\nY: 1", "private€", "", 1)),
        *({"Bearer private": "x"}, {"A": "private", "a": "private"}, "private"),
    ],
)
def test_invalid_headers_are_refused_without_being_quoted(headers):
    with pytest.raises(ValidationError) as raised:
        webhooks.create_endpoint(owner="a", url="http://127.0.0.1/", topics=["#"], headers=headers)
    assert list(raised.value.message_dict) == ["headers"]
    assert "private" not in str(raised.value)


def test_the_status_line_decides_over_tls_too(database, configure, tmp_path):
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("hooks.test").configure_cert(context)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    configure(CA_FILE=tmp_path / "ca.pem")
    with closing(Receiver(context)) as server:
        server.answers["/"] = lambda request, out: (200, {"X": "x" * request.data["n"]}, b"")
        url = server.url(host="hooks.test")
        webhooks.create_endpoint(owner="a", url=url, topics=["#"], max_concurrency=1)
        place(n=1), place(n=20_000), send()
    assert (server.connections, [each.error for each in Attempt.objects.all()]) == (1, ["", ""])
