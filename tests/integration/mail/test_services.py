"""Anymail's backends make the same requests with and without the outbox, and their errors are understood."""

import json
import pkgutil
import re
import socket
import ssl
from base64 import b64decode
from collections import UserDict
from contextlib import ExitStack, contextmanager
from datetime import date, datetime, time
from email.message import MIMEPart
from email.mime.application import MIMEApplication
from email.mime.text import MIMEText
from enum import Enum, IntEnum
from functools import cached_property

import anymail.backends
import django
import pytest
import trustme
from anymail.backends.base import BasePayload
from anymail.exceptions import AnymailCancelSend, AnymailUnsupportedFeature
from anymail.message import AnymailMessage
from anymail.signals import post_send, pre_send
from django.core import mail
from django.core.mail import EmailMessage, EmailMultiAlternatives
from django.core.mail.backends import locmem
from django.db import transaction
from django.utils import timezone
from django.utils.translation import gettext_lazy

from django_outbox.mail import UnstorableOption
from django_outbox.mail.content import StoredEmail, to_content
from django_outbox.mail.options import ANYMAIL_OPTIONS
from django_outbox.mail.relays import RelayWithMail
from django_outbox.signals import mail_sent
from django_outbox.testing import Outbox
from tests.integration.mail.through_services import SHOP, relay, rows, send, states
from tests.support.databases import on_every_database_and_mongodb
from tests.support.mail_services import ADA, ANSWERS, BOB, ID, MailService
from tests.support.smtp import HAS_MAILERS, OUTBOX_BACKEND
from tests.support.tenants import HOOK, tenant

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings(
        "ignore::PendingDeprecationWarning",
        "ignore::DeprecationWarning",
        "ignore::anymail.exceptions.AnymailWarning",
    ),
]


@contextmanager
def connected(signal, receiver):
    signal.connect(receiver)
    try:
        yield
    finally:
        signal.disconnect(receiver)


class Template(str, Enum):  # noqa: UP042 - str() of this kind of enum is not its value
    WELCOME = "1234"


class Level(IntEnum):
    GOLD = 3


def plain():
    return AnymailMessage("Hi", "Text", SHOP, [ADA])


def with_every_part():
    headers = {"X-Order": "7", "Message-ID": "<own@shop.example>"}
    message = EmailMultiAlternatives(
        gettext_lazy("Grüße"), "Tschüß", SHOP, [ADA], reply_to=[BOB], headers=headers
    )
    message.attach_alternative("<p>Tschüß</p>", "text/html")
    message.attach("räkning.pdf", bytes(range(256)), "application/pdf")
    message.attach("lines.csv", "a;ä\r\n", "text/csv")
    earlier = {"Message-ID": "<earlier@shop.example>", "Date": "Tue, 01 Jan 2030 00:00:00 +0000"}
    message.attach("a.eml", EmailMessage("Earlier", "Text", headers=earlier), "message/rfc822")
    invoice = MIMEApplication(b"%PDF", "pdf")
    invoice["Content-Disposition"] = 'attachment; filename="Rechnung März.pdf"'
    lines = MIMEText("a;b\r\nc;d\r\n", "csv")
    lines.add_header("Content-Disposition", "attachment", filename="windows.csv")
    message.attach(invoice)
    message.attach(lines)
    if django.VERSION >= (6, 0):
        logo = MIMEPart()
        cid = f"<{'logo' * 25}@shop.example>"
        logo.set_content(
            b"\x89PNG", "image", "png", disposition="inline", filename="ö.png", cid=cid
        )
        message.attach(logo)
    return message


def with_options():
    message = AnymailMessage("Hi", "Text", SHOP, [ADA], tags={Template.WELCOME}, track_opens=False)
    message.metadata = UserDict({"level": Level.GOLD, "name": gettext_lazy("Ada")})
    message.send_at = datetime(2030, 1, 1, 9)  # noqa: DTZ001 - in the active time zone
    message.envelope_sender, message.esp_extra = "bounces@example.com", {}
    return message


def on_a_day():
    return AnymailMessage("Hi", "Text", SHOP, [ADA], send_at=date(2030, 7, 1))


def from_a_template():
    class Batch(EmailMessage):
        template_id = Template.WELCOME
        tags = ("prices",)

        @property
        def merge_data(self):
            return {to: {"name": to[:3]} for to in self.to}

        @cached_property
        def merge_global_data(self):
            return {"shop": "Zoë"}

        @property
        def unrelated(self):
            pytest.fail("Anymail does not read this property.")

    message = Batch(None, None, SHOP, [ADA, BOB])
    message.body, message.request = None, object()
    return message


def rendering_itself():
    class Stamped(AnymailMessage):
        def message(self, **options):
            message = super().message(**options)
            message["X-Stamp"] = "abc"
            return message

    return Stamped("Hi", "Text", SHOP, [ADA], tags=["a"], metadata={"order": "7"})


def comparable(request):
    """Return the request without the values that differ each time."""
    body = request.body.decode("latin-1")
    if '"Raw"' in body:  # Amazon SES gets the MIME text.
        value = json.loads(body)
        text = b64decode(value.pop("Content")["Raw"]["Data"]).decode("latin-1")
        body = json.dumps(value) + re.sub(r"(?m)^(Date: .*|Message-ID: <\d.*)\n", "", text)
    headers = {
        name: value
        for name, value in request.headers.items()
        if not re.match("(?i)x-amz-date|amz-sdk|content-length", name) and "AWS4" not in value
    }
    random = r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}|={15}\d+=="
    return re.sub(random, "…", f"{request.path}\n{headers}\n{body}").split("\n")


def test_every_backend_and_option_of_anymail_is_covered():
    modules = {each.name for each in pkgutil.iter_modules(anymail.backends.__path__)}
    assert modules - {"base", "base_requests", "console", "test"} == set(ANSWERS)
    assert {name for name, *_ in BasePayload.anymail_message_attrs} == ANYMAIL_OPTIONS


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.thorough] if name == "amazon_ses" else [])
        for name in ANSWERS
    ],
)
def test_a_service_gets_the_same_request_with_and_without_the_outbox(service, name):
    service.use(name, IGNORE_UNSUPPORTED_FEATURES=True)
    mails = (plain, with_every_part, with_options, on_a_day, from_a_template, rendering_itself)
    ids, expected_ids = [], []
    with timezone.override("Asia/Tokyo"):
        for make in mails:
            direct, stored = make(), make()
            if name == "amazon_ses":  # Anymail fails on an attached mail, also without the outbox.
                del direct.attachments[2:3], stored.attachments[2:3]
            mail.get_connection(service.backend).send_messages([direct])
            expected_ids.append(direct.anymail_status.message_id)
            stored.send()
    with connected(mail_sent, lambda service_id, **kwargs: ids.append(service_id)):
        assert relay().published == len(mails)
    requests = [comparable(each) for each in service.requests]
    for direct, stored in zip(requests[: len(mails)], requests[len(mails) :], strict=True):
        assert stored == direct
    assert all(ids)
    if name not in ("sendgrid", "unisender_go"):  # Anymail invents their ids.
        assert (ids, ids[0]) == (expected_ids, ID)


def test_sparkpost_accepts_a_template(service):
    service.use("sparkpost")
    message = AnymailMessage(to=[ADA], template_id="welcome")
    message.from_email = None
    message.send()
    assert relay().published == 1


def test_a_header_can_be_a_number(service):
    service.use("mandrill")
    send(extra_headers={"X-Order": 7})
    relay()
    assert json.loads(service.requests[0].body)["message"]["headers"] == {"X-Order": 7}


def test_mail_of_an_earlier_release_gets_no_custom_headers_either(service):
    content = to_content(with_every_part()) | {"headers": to_content(plain())["headers"]}
    del content["added_headers"], content["attachment_details"]
    stored = StoredEmail(content)
    assert stored.extra_headers == {}
    assert stored.message()["Message-ID"] == content["headers"]["Message-ID"]
    assert len(stored.attachments) == len(with_every_part().attachments)


@pytest.mark.parametrize("value", [time(9), object(), Enum("Plain", "A").A, {(1, 2): 3}])
def test_an_option_that_cannot_be_stored_refuses_the_mail(service, value):
    service.use("sendgrid")
    good, bad = plain(), plain()
    bad.merge_data = {ADA: {"at": value}}
    with transaction.atomic():
        with pytest.raises(UnstorableOption, match="merge_data") as raised:
            mail.get_connection().send_messages([good, bad])
        assert ADA not in str(raised.value)
        assert bad.send(fail_silently=True) == 0
        assert not rows.exists()


@pytest.mark.skipif(not HAS_MAILERS, reason="MAILERS needs Django 6.1")
def test_only_a_backend_that_reads_the_option_refuses_the_mail(database, settings):
    settings.MAILERS = {
        "default": {"BACKEND": OUTBOX_BACKEND, "OPTIONS": {"using": "smtp"}},
        "news": {"BACKEND": OUTBOX_BACKEND, "OPTIONS": {"using": "service"}},
        "smtp": {"OPTIONS": {"host": "127.0.0.1"}},
        "service": {"BACKEND": "anymail.backends.postmark.EmailBackend"},
    }
    message = AnymailMessage(to=[ADA], metadata={"a": object()})
    assert message.send() == 1
    with pytest.raises(UnstorableOption):
        message.send(using="news")


class OwnBackend(locmem.EmailBackend):
    message_options = ("campaign",)

    def recipients(self, message):
        return getattr(message, "personalizations", message.to)


def test_a_backend_of_the_project_gets_properties_and_can_name_its_options(
    service, outbox_settings
):
    class Letter(EmailMessage):
        stream = "broadcast"
        priority = property(lambda self: len(self.to))
        broken = property(lambda self: 1 / 0)

    service.use("postmark")
    outbox_settings(MAIL={"BACKEND": f"{__name__}.OwnBackend"})
    Letter(to=[ADA]).send()
    relay()
    assert (mail.outbox[0].stream, mail.outbox[0].priority) == ("broadcast", 1)
    with pytest.raises(UnstorableOption, match="campaign"):
        send(campaign=object())
    with pytest.raises(UnstorableOption, match="personalizations"):
        send(personalizations=[object()])
    send(request=object())  # The backend does not read this one.


@pytest.mark.parametrize(
    ("name", "status", "answer", "state"),
    [
        ("postmark", 401, {}, ("pending", 0)),
        ("mailjet", 401, {"ErrorCode": "mj-0015"}, ("pending", 0)),
        ("sendgrid", 429, {}, ("pending", 0)),
        ("mailgun", 503, {}, ("pending", 0)),
        ("amazon_ses", 429, {"__type": "TooManyRequestsException"}, ("pending", 0)),
        ("amazon_ses", 400, {"__type": "SendingPausedException"}, ("pending", 0)),
        ("sparkpost", 420, {}, ("pending", 0)),
        ("postmark", 422, {"ErrorCode": 405, "Message": "No credits"}, ("pending", 0)),
        ("mandrill", 500, {"status": "error", "name": "Invalid_Key"}, ("pending", 0)),
        ("postal", 200, {"status": "error", "data": {"code": "ServerSuspended"}}, ("pending", 0)),
        ("postal", 200, {"status": "error", "data": {"code": "NoContent"}}, ("pending", 1)),
        ("postmark", 422, {"ErrorCode": 1101, "Message": "No template"}, ("pending", 1)),
        ("postmark", 422, {"ErrorCode": 406, "Message": "In other words"}, ("pending", 1)),
        ("mailgun", 200, b"<html>", ("dead", 1)),
        ("amazon_ses", 200, b"<html>", ("dead", 1)),
        ("resend", 200, {"other": "format"}, ("dead", 1)),
        ("brevo", 201, {"other": "format"}, ("dead", 1)),
        ("mailgun", 502, b"<html>", ("pending", 1)),
        ("mailgun", 500, {}, ("pending", 1)),
        ("mailjet", 400, {"Messages": [{"Status": "error"}]}, ("pending", 1)),
        ("mandrill", 200, [{"email": ADA, "status": "rejected"}], ("dead", 1)),
    ],
)
def test_the_answer_of_a_service_decides(service, name, status, answer, state):
    service.use(name)
    service.answer = lambda body: (status, answer)
    send()
    relay()
    assert states() == [state]
    assert ADA not in rows.get().last_error


def test_a_mail_that_is_refused_for_one_recipient_is_not_recorded_as_sent(service):
    service.use("postmark")
    answer = {"ErrorCode": 300, "Message": f"Invalid 'Cc' address: '{BOB}'."}
    service.answer = lambda body: (422, answer)
    send(cc=[BOB])
    relay()
    assert states() == [("dead", 1)]


def test_a_mail_that_anymail_cannot_send_is_dead_at_once(service):
    service.use("postmark")
    send(tags=["one", "two"])
    send(metadata={"day": date(2030, 1, 1)})
    send("ada")
    relay()
    assert states() == [("dead", 1)] * 3
    assert AnymailUnsupportedFeature.__name__ in rows.first().last_error


@pytest.mark.parametrize("problem", ["no connection", "no handshake", "certificate", "no answer"])
def test_only_a_request_that_may_have_arrived_counts(service, problem):
    with ExitStack() as stack:
        silent = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        port = silent.getsockname()[1]
        if problem == "no connection":  # With a full queue, further connections get no answer.
            for _ in range(3):
                waiting = stack.enter_context(socket.socket())
                waiting.setblocking(False)
                waiting.connect_ex(("127.0.0.1", port))
        if problem == "certificate":
            tls, untrusted = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), MailService()
            trustme.CA().issue_cert("127.0.0.1").configure_cert(tls)
            untrusted.socket = tls.wrap_socket(untrusted.socket, server_side=True)
            port = stack.enter_context(untrusted).server_port
        scheme = "https" if problem in ("no handshake", "certificate") else "http"
        service.use("postmark", f"{scheme}://127.0.0.1:{port}/", REQUESTS_TIMEOUT=0.2)
        send()
        relay()
    assert states() == [("pending", int(problem == "no answer"))]


def refuse_bob(body):
    return (401, {}) if BOB.encode() in body else (200, ANSWERS["postmark"])


@pytest.mark.slow
@on_every_database_and_mongodb
def test_a_refusal_counts_once_other_mail_passes(service):
    service.use("postmark")
    service.answer = refuse_bob
    for to in (ADA, BOB, BOB):
        send(to)
    for _ in range(2):
        relay()
    assert states()[1:] == [("pending", 0)] * 2  # The account may have failed after the first mail.
    Outbox().make_due()
    send(ADA)
    RelayWithMail().drain()
    for _ in range(3):
        relay()
    assert states()[1:] == [("dead", 3), ("dead", 3), ("published", 1)]


@pytest.mark.slow
def test_a_backlog_survives_an_outage_and_a_rate_limit(service):
    service.use("postmark")
    allowed = []
    service.answer = lambda body: (
        (200, ANSWERS["postmark"]) if allowed and allowed.pop() else (429, {})
    )
    for _ in range(12):
        send()
    outage = RelayWithMail()
    outage.drain()
    assert (outage.is_any_broker_down, len(service.requests)) == (True, 12)
    assert states() == [("pending", 0)] * 12
    for _ in range(7):
        allowed[:] = [True, True, False]
        relay()
    allowed[:] = [True]
    relay()
    assert states() == [("published", 1)] * 12


def test_the_mail_of_another_tenant_proves_nothing(service, settings):
    settings.OUTBOX_TENANTS = HOOK
    service.use("postmark")
    service.answer = refuse_bob
    for name, to in (("acme", BOB), ("beta", ADA)):
        with tenant(name):
            send(to)
    relay()
    relay()
    assert states() == [("pending", 0), ("published", 1)]


def test_the_receivers_of_anymail_cause_no_retry(service):
    def cancel(message, **kwargs):
        if message.to == [BOB]:
            raise AnymailCancelSend

    service.use("postmark")
    send(BOB)
    send(ADA, order_id=7)
    seen = []
    with (
        connected(pre_send, cancel),
        connected(post_send, lambda **kwargs: 1 / 0),
        connected(
            mail_sent, lambda email, service_id, **_: seen.append((email.order_id, service_id))
        ),
    ):
        relay()
    assert ([row.status for row in rows.all()], seen) == (["discarded", "published"], [(7, ID)])
