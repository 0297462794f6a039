"""Mail commits with its transaction, and reaches a real SMTP server through the relay."""

import io
import logging
import ssl
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from email.message import MIMEPart
from email.mime.image import MIMEImage

import django
import pytest
import trustme
from aiosmtpd.smtp import AuthResult
from django.conf import settings as django_settings
from django.contrib.auth.models import User
from django.core import mail
from django.core.mail import EmailMessage, EmailMultiAlternatives, send_mass_mail
from django.core.mail.backends.base import BaseEmailBackend
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection, transaction
from django.test import Client, override_settings
from django.urls import reverse
from django.utils.log import AdminEmailHandler
from django.utils.translation import gettext_lazy

from django_outbox import conf, enqueue
from django_outbox.admin.payload import revealed_html
from django_outbox.context import context
from django_outbox.exceptions import ImproperlyConfiguredOutbox, MessageTooLarge, NoRoute
from django_outbox.mail import EmailBackend
from django_outbox.mail.relays import RelayWithMail
from django_outbox.messages.routing import EVENT_KINDS
from django_outbox.publishers import locmem
from django_outbox.relay.loop import Relay
from django_outbox.runtime.stop import StopFlag
from django_outbox.testing import Outbox
from tests.integration.mail.sending import ADA, BOB, EVE, relay, rows, send
from tests.support.databases import (
    on_every_database,
    on_every_database_and_mongodb,
    on_mysql,
)
from tests.support.sentry import initialised
from tests.support.smtp import HAS_MAILERS, OUTBOX_BACKEND
from tests.support.stories import page_of, story
from tests.support.tenants import HOOK, active, tenant
from tests.support.threads import Worker, wait_until
from tests.support.transactions import managed_by_hand

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::PendingDeprecationWarning", "ignore::DeprecationWarning"),
]


@contextmanager
def running():
    with closing(StopFlag()) as stop:
        worker = Worker(RelayWithMail().run, stop)
        try:
            yield
        finally:
            stop.set()
            worker.result()


def keyring(entries):
    return override_settings(OUTBOX_ENCRYPTION={"KEYRINGS": {"default": entries}})


@on_every_database_and_mongodb
def test_only_committed_mail_is_sent(smtp, database):
    with database.rolled_back():
        send(BOB)
    with database.atomic():
        assert send(ADA) == 1
    send(EVE)  # commits by itself
    assert smtp.offered == []
    call_command("outbox_relay", "--once", stdout=io.StringIO())
    assert [each.recipients for each in smtp.accepted] == [[ADA], [EVE]]
    assert [(row.kind, row.status) for row in rows.all()] == [("mail", "published")] * 2
    assert locmem.outbox == []


@on_every_database
def test_mail_follows_a_transaction_that_is_managed_by_hand(smtp, database):
    with managed_by_hand(commits=False):
        send(BOB)
    with managed_by_hand():
        send(ADA)
    relay()
    assert [each.recipients for each in smtp.accepted] == [[ADA]]


def test_a_connection_is_reused_and_is_replaced_after_the_server_hangs_up(smtp, monkeypatch):
    monkeypatch.setattr("django_outbox.mail.publisher._IDLE_SECONDS", 60)
    send_mass_mail([("Hi", "Text", None, [to]) for to in (ADA, BOB)])
    assert (relay().published, smtp.connections) == (2, 1)
    smtp.stop()
    smtp.start()
    send()
    assert (relay().published, smtp.connections) == (1, 2)


def test_email_backend_alone_is_enough(server, database):
    with override_settings(**server.legacy_settings):
        send()
        assert relay().published == 1
    assert len(server.accepted) == 1


def test_every_part_survives(smtp):
    message = EmailMultiAlternatives(
        gettext_lazy("Grüße"),
        "From here\n.\nTschüß",
        "Zoë <shop@example.com>",
        [f"Ada <{ADA}>"],
        cc=[BOB],
        bcc=[EVE],
        reply_to=["help@example.com"],
        headers={"X-Order": "7"},
    )
    message.attach_alternative("<p>Tschüß</p>", "text/html")
    message.attach("räkning.pdf", bytes(range(256)), "application/pdf")
    message.attach("lines.csv", "a;ä\n", "text/csv")
    message.attach("earlier.eml", EmailMessage("Earlier", "Text", to=[BOB]), "message/rfc822")
    if django.VERSION >= (6, 0):
        logo = MIMEPart()
        logo.set_content(b"\x89PNG\0", "image", "png", cid="<logo>")
    else:
        logo = MIMEImage(b"\x89PNG\0", "png")
        logo["Content-ID"] = "<logo>"
    message.attach(logo)
    message.send()
    assert message.extra_headers == {"X-Order": "7"}
    relay()
    [received] = smtp.accepted
    found = received.message
    assert (received.sender, received.recipients) == ("shop@example.com", [ADA, BOB, EVE])
    assert (found["Subject"], found["From"]) == ("Grüße", "Zoë <shop@example.com>")
    assert (found["Cc"], found["Reply-To"], found["X-Order"]) == (BOB, "help@example.com", "7")
    assert EVE.encode() not in received.raw
    assert found.get_body("plain").get_content().splitlines() == ["From here", ".", "Tschüß"]
    assert found.get_body("html").get_content().strip() == "<p>Tschüß</p>"
    pdf, csv, earlier, image = found.iter_attachments()
    assert (pdf.get_filename(), pdf.get_content()) == ("räkning.pdf", bytes(range(256)))
    assert csv.get_content().strip() == "a;ä"
    assert earlier.get_content()["Subject"] == "Earlier"
    assert (image["Content-ID"], image.get_content()) == ("<logo>", b"\x89PNG\0")


def test_a_subclass_keeps_its_own_rendering_and_recipients(smtp):
    class Signed(EmailMessage):
        content_subtype = "html"

        def message(self, **options):
            message = super().message(**options)
            message["X-Signature"] = "abc"
            return message

        def recipients(self):
            return [*super().recipients(), EVE]

    Signed("Hi", "<b>Tschüß</b>\nFrom me", to=[ADA]).send()
    relay()
    [received] = smtp.accepted
    assert received.recipients == [ADA, EVE]
    assert (received.message["X-Signature"], received.message.get_content_type()) == (
        "abc",
        "text/html",
    )
    assert received.message.get_content().splitlines() == ["<b>Tschüß</b>", "From me"]
    assert b"\n" not in received.raw.replace(b"\r\n", b"")


def test_drain_captures_mail_with_the_attributes_that_other_backends_read(smtp):
    message = EmailMessage("Hi", "Text \0 \U0001f600", to=[ADA])
    at = datetime(2030, 1, 1, tzinfo=UTC)
    vars(message).update(tags=["welcome"], metadata={"bytes": 1}, send_at=at, request=object())
    message.send()
    Outbox().drain(twice=True)
    [found] = mail.outbox
    assert (found.to, found.body) == ([ADA], message.body)
    assert (found.tags, found.metadata, found.send_at) == (["welcome"], {"bytes": 1}, at)
    assert not hasattr(found, "request")
    assert smtp.connections == 0


def test_a_missing_subject_and_sender_stay_missing(smtp):
    message = EmailMessage(None, to=[ADA])
    message.from_email = None
    message.send()
    Outbox().drain()
    assert (mail.outbox[0].subject, mail.outbox[0].from_email) == (None, None)


def test_a_temporary_refusal_is_retried_with_the_same_identity(smtp):
    send()
    smtp.data_answer = "451 4.3.0 later"
    assert relay().retried == 1
    smtp.data_answer = None
    assert relay().published == 1
    first, second = (each.message for each in smtp.offered)
    assert first["Message-ID"]
    assert (first["Message-ID"], first["Date"]) == (second["Message-ID"], second["Date"])


@pytest.mark.parametrize(
    "answer",
    [
        {"sender_answer": "553 5.7.1 shop@example.com"},
        {"recipient_answers": {ADA: "550 5.7.1"}},
        {"data_answer": "554 5.7.1 Your diagnosis"},
    ],
)
def test_a_permanent_refusal_is_dead_at_once_and_names_nobody(smtp, answer, caplog):
    caplog.set_level(logging.DEBUG, "django_outbox")
    vars(smtp).update(answer)
    send()
    assert relay().dead == 1
    row = rows.get()
    assert (row.attempts, row.last_cause, "5.7.1" in row.last_error) == (1, "mail_refused", True)
    logged = [vars(each) for each in caplog.records if each.name.startswith("django_outbox")]
    for secret in ("example.com", "diagnosis", "Lovelace"):
        assert secret not in f"{logged} {rows.values().get()}"


def test_sentry_hears_of_a_dead_mail(smtp):
    smtp.data_answer = "554 5.7.1 Your diagnosis"
    send()
    with initialised() as sentry:
        assert relay().dead == 1
        [event] = sentry.sent("event")
    assert "554 5.7.1" in event["message"]
    assert "diagnosis" not in str(event)


@pytest.mark.parametrize("answer", [None, "421 4.3.2 closing", "530 5.7.0 log in first"])
def test_an_unavailable_server_counts_no_attempt(smtp, answer):
    send()
    smtp.sender_answer = answer
    if answer is None:
        smtp.stop()
    with pytest.raises(CommandError):
        call_command("outbox_relay", "--once", stdout=io.StringIO(), stderr=io.StringIO())
    assert (rows.get().status, rows.get().attempts) == ("pending", 0)
    smtp.sender_answer = None
    if answer is None:
        smtp.start()
    assert relay().published == 1


@pytest.mark.parametrize(
    ("answer", "state"),
    [
        ("550 5.4.5 Daily user sending limit exceeded", ("pending", 0)),
        ("454 Throttling failure: Daily message quota exceeded", ("pending", 0)),
        ("554 5.2.2 mailbox full; SubmissionQuotaExceededException", ("pending", 0)),
        ("550 Domain has exceeded the max emails per hour", ("pending", 0)),
        ("554 5.7.1 Recipient address rejected: Policy Rejection- Quota Exceeded", ("pending", 0)),
        ("530 5.7.0 Must issue a STARTTLS command first", ("pending", 0)),
        ("550 5.7.1 Authentication required", ("pending", 0)),
        ("554 5.7.1 Relay access denied", ("pending", 0)),
        ("554 5.7.1 <unknown[192.0.2.1]>: Client host rejected: Access denied", ("pending", 0)),
        ("452 4.2.2 The recipient is over quota", ("pending", 1)),
        ("552 5.2.2 Mailbox full, daily quota exceeded", ("dead", 1)),
        ("552 Quota exceeded", ("dead", 1)),
        ("552 Outgoing message size limit exceeded", ("dead", 1)),
        ("550 5.1.1 <ratelimit@example.com> is unknown", ("dead", 1)),
    ],
)
def test_an_answer_about_the_account_counts_no_attempt(smtp, answer, state):
    send(ADA)
    send(BOB)
    smtp.recipient_answers, smtp.data_answer = {ADA: answer}, answer
    relay()
    assert [(row.status, row.attempts) for row in rows.all()] == [state] * 2


def test_a_file_name_in_a_header_that_is_set_as_text_survives(smtp):
    message, image = EmailMessage("Hi", "Text", to=[ADA]), MIMEImage(b"\x89PNG", "png")
    image["Content-Disposition"] = 'attachment; filename="März.png"'
    message.attach(image)
    message.send()
    Outbox().drain()
    assert mail.outbox[0].attachments[0].items() == image.items()


def test_starttls_and_login_work_and_their_failures_are_outages(
    server, database, monkeypatch, tmp_path, caplog
):
    def authenticate(smtp, session, envelope, mechanism, given):
        return AuthResult(success=tuple(given) == (b"shop", b"right"), handled=False)

    def logged_in_with(password):
        return override_settings(
            **server.legacy_settings,
            EMAIL_USE_TLS=True,
            EMAIL_HOST_USER="shop",
            EMAIL_HOST_PASSWORD=password,
        )

    def assert_outage(reason):
        caplog.clear()
        assert relay().published == 0
        assert (rows.get().status, rows.get().attempts) == ("pending", 0)
        logged = " ".join(text for name, _, text in caplog.record_tuples if "outbox" in name)
        assert reason in logged
        assert "hunter2" not in logged

    authority, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    server.stop()
    server.start(
        tls_context=tls, require_starttls=True, auth_required=True, authenticator=authenticate
    )
    with logged_in_with("right"):
        send()
        assert_outage("SSLCertVerificationError")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    for password, code in (("hunter2", "535"), ("", "530")):
        with logged_in_with(password):
            assert_outage(code)
    with logged_in_with("right"):
        assert relay().published == 1
    assert [each.recipients for each in server.offered] == [[ADA]]


class ServiceBackend(BaseEmailBackend):
    """Behaves like the backend of a mail service, which wraps the errors of its HTTP client."""

    cause = None

    def send_messages(self, messages):
        if self.cause is None:
            return 0
        raise RuntimeError(ADA) from self.cause


@pytest.mark.parametrize(
    ("cause", "attempts"), [(ConnectionRefusedError(), 0), (TimeoutError(), 1), (None, 1)]
)
def test_another_backend_is_retried_and_has_outages(
    database, settings, outbox_settings, monkeypatch, cause, attempts
):
    settings.EMAIL_BACKEND = OUTBOX_BACKEND
    outbox_settings(MAIL={"BACKEND": f"{__name__}.ServiceBackend"})
    monkeypatch.setattr(ServiceBackend, "cause", cause)
    send()
    relay()
    assert (rows.get().status, rows.get().attempts) == ("pending", attempts)
    assert ADA not in rows.get().last_error


def test_refused_recipients_never_cause_a_second_mail_to_the_others(smtp):
    smtp.recipient_answers = {BOB: "450 4.2.0", EVE: "550 5.1.1"}
    EmailMessage("Hi", "Text", to=[ADA, BOB], bcc=[EVE]).send()
    RelayWithMail().drain()
    assert [row.status for row in rows.all()] == ["published", "dead", "pending"]
    assert relay().retried == 1
    smtp.recipient_answers = {}
    relay()
    first, second = smtp.accepted
    assert (first.recipients, second.recipients) == ([ADA], [BOB])
    assert dict(first.message) == dict(second.message)
    assert rows.last().causation_id == str(rows.first().message_id)


def test_a_hanging_server_delays_no_event_and_gets_the_mail_once(smtp, outbox_settings):
    outbox_settings(LEASE=2, CONFIRM_TIMEOUT=1)
    smtp.may_answer.clear()
    send_mass_mail([("Hi", "Text", None, [to]) for to in (ADA, BOB)])
    with running():
        wait_until(lambda: smtp.offered, "the server has the first mail")
        lease = rows.first().lease_expires_at
        with transaction.atomic():
            enqueue("invoice.issued", {})
        wait_until(lambda: locmem.outbox, "the event is published")
        wait_until(lambda: rows.first().lease_expires_at > lease, "the lease is extended")
        smtp.may_answer.set()
        wait_until(lambda: not rows.pending().exists(), "all mail is sent")
    assert [each.recipients for each in smtp.offered] == [[ADA], [BOB]]


def test_no_route_for_events_gets_mail(smtp, outbox_settings):
    send()
    current = conf.outbox_settings()
    older = replace(current, routes=current.routes.of_kind(*EVENT_KINDS))
    assert Relay(settings=older).drain().claimed == 0
    with transaction.atomic(), pytest.raises(NoRoute):
        enqueue("django-mail.default", {})
    outbox_settings(ROUTES=[("#", {"published_by": "debezium"})])
    send()
    assert [(row.kind, row.status) for row in rows.all()] == [("mail", "pending")] * 2


def test_a_replay_sends_mail_again_only_if_it_names_mail(smtp):
    with context(correlation_id="request-1"):
        send()
    for option, value in (
        ("--topic", "#"),
        ("--correlation-id", "request-1"),
        ("--topic", "django-mail.#"),
    ):
        relay()
        assert len(smtp.accepted) == 1
        call_command("outbox_replay", option, value, stdout=io.StringIO())
    assert relay().published == 1


def test_mail_has_its_own_size_limit(smtp, outbox_settings):
    outbox_settings(MAX_MESSAGE_BYTES=100, MAIL={"MAX_BYTES": 1000})
    small, large = (EmailMessage(to=[ADA], attachments=[("a.bin", b"x" * n)]) for n in (1000, 1001))
    with transaction.atomic():
        with pytest.raises(MessageTooLarge):
            mail.get_connection().send_messages([small, large])
        assert large.send(fail_silently=True) == 0
        small.send()
    assert relay().published == 1


@on_mysql
def test_a_mail_above_max_allowed_packet_is_refused_before_it_is_sent_to_the_database(smtp):
    def small_packets(execute, sql, *args):
        return execute(sql.replace("@@max_allowed_packet", "1048576"), *args)

    with connection.execute_wrapper(small_packets), transaction.atomic():
        with pytest.raises(MessageTooLarge, match="max_allowed_packet"):
            EmailMessage(to=[ADA], attachments=[("a.bin", b"\xff" * 700_000)]).send()
        send()
    assert rows.count() == 1


@pytest.mark.deep
@on_every_database
def test_the_largest_mail_is_stored_or_cleanly_refused(smtp, database):
    data = bytes(range(250)) * 100_000
    with transaction.atomic():
        try:
            EmailMessage(to=[ADA], attachments=[("a.bin", data)]).send()
        except MessageTooLarge as error:
            assert (database.vendor, "max_allowed_packet" in str(error)) == ("mysql", True)  # noqa: PT017
            data = data[:8_000_000]
            EmailMessage(to=[ADA], attachments=[("a.bin", data)]).send()
    Outbox().drain()
    assert mail.outbox[0].attachments[0].content == data


@pytest.mark.parametrize("field", [{"subject": "a\nBcc: x"}, {"bcc": [f"{BOB}\r\nDATA"]}])
def test_a_line_break_is_refused_when_the_mail_is_stored(smtp, field):
    with pytest.raises(ValueError):  # noqa: PT011
        EmailMessage(to=[ADA], **field).send()
    assert not rows.exists()


def test_an_invalid_address_does_not_block_other_mail(smtp):
    EmailMessage(to=[ADA], bcc=["a@b@c, <"]).send()
    send(BOB)
    totals = relay()
    assert (totals.dead, totals.published) == (1, 1)


def test_error_reports_are_sent_while_the_database_is_down(smtp, settings):
    settings.ADMINS = [BOB] if django.VERSION >= (6, 0) else [("Bob", BOB)]

    def down(*args):
        raise OperationalError

    with connection.execute_wrapper(down):
        AdminEmailHandler().emit(logging.makeLogRecord({"msg": "Boom", "levelname": "ERROR"}))
    assert [each.recipients for each in smtp.accepted] == [[BOB]]
    send(BOB)
    assert (rows.count(), len(smtp.accepted)) == (1, 1)


def test_credentials_for_one_mail_are_refused_instead_of_ignored(smtp):
    with pytest.raises(ImproperlyConfiguredOutbox, match="password") as raised:
        mail.get_connection(password="hunter2")
    assert "hunter2" not in str(raised.value)


def test_a_timeout_is_accepted(smtp):
    assert mail.get_connection(timeout=5).send_messages([EmailMessage(to=[ADA])]) == 1


def test_the_backend_refuses_mail_that_no_relay_would_send(database, outbox_settings):
    with pytest.raises(ImproperlyConfiguredOutbox, match="MAIL"):
        EmailBackend().send_messages([EmailMessage(to=[ADA])])
    outbox_settings(MAIL={})
    assert EmailBackend().send_messages([EmailMessage(to=[ADA]), EmailMessage()]) == 1


def test_reencryption_covers_mail_from_before_the_keyring(smtp, settings):
    keys = settings.OUTBOX_ENCRYPTION
    settings.OUTBOX_ENCRYPTION = {}
    send()
    assert ADA in str(rows.get().payload)
    settings.OUTBOX_ENCRYPTION = keys
    call_command("outbox_reencrypt", "django_outbox.outboxmessage", "--index", stdout=io.StringIO())
    assert ADA not in str(rows.get().payload)
    assert relay().published == 1


def test_key_rotation_covers_waiting_mail(smtp):
    old = django_settings.OUTBOX_ENCRYPTION["KEYRINGS"]["default"]
    new = "mail:primary:8Yl8zn+4Wk3sQ7YxqJq1sPpF0nM3l0Jv9aB2yS5xTtA="
    send()
    with keyring(f"{new},{old.replace('primary', 'retired')}"):
        call_command("outbox_reencrypt", "--database", "default", stdout=io.StringIO())
    with keyring(new):
        assert relay().published == 1


@pytest.mark.parametrize("has_keyring", [True, False])
def test_the_admin_shows_no_content(smtp, settings, has_keyring):
    if not has_keyring:
        settings.OUTBOX_ENCRYPTION = {}
    send()
    assert ("Lovelace" in str(rows.get().payload)) is not has_keyring
    client = Client()
    client.force_login(User.objects.create_superuser("root"))
    page = "admin:django_outbox_outboxmessage_"
    for url in (reverse(f"{page}changelist"), reverse(f"{page}change", args=[rows.get().pk])):
        html = client.get(url, follow=True).content.decode()
        assert "django-mail.default" in html
        assert not any(secret in html for secret in (ADA, "diagnosis", "Lovelace"))
    assert ADA in revealed_html("django-mail.default", rows.get().payload, rows.get().message_id)
    assert relay().published == 1


def test_mail_is_sent_in_its_tenant(smtp, settings, monkeypatch):
    settings.OUTBOX_TENANTS = HOOK
    seen = []
    monkeypatch.setattr(
        "smtplib.SMTP.sendmail", lambda client, *args: seen.append((active.get(), client)) or {}
    )
    for name in ("acme", "beta", None):
        with tenant(name):
            send()
    relay()
    assert [name for name, _ in seen] == ["acme", "beta", None]
    assert len({client for _, client in seen}) == 3


@pytest.mark.skipif(not HAS_MAILERS, reason="MAILERS needs Django 6.1")
def test_mailers_fail_independently_and_a_removed_one_reaches_no_broker(smtp):
    mailers = {
        **smtp.settings["MAILERS"],
        "news": {"BACKEND": OUTBOX_BACKEND, "OPTIONS": {"using": "memory"}},
        "memory": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"},
    }
    smtp.sender_answer = "421 closing"
    with override_settings(MAILERS=mailers):
        send()
        EmailMessage(to=[BOB]).send(using="news")
        assert relay().published == 1
        EmailMessage(to=[EVE]).send(using="news")
    smtp.sender_answer = None
    assert relay().published == Relay().drain().published + 1
    assert [each.to for each in mail.outbox] == [[BOB]]
    assert "news" in rows.pending().get().last_error
    assert locmem.outbox == []


def test_the_page_of_a_refused_mail_reveals_the_answer_of_the_server(smtp, monkeypatch):
    async def refuse(*arguments):
        return "550 5.1.1 ada is unknown here"

    monkeypatch.setattr(type(smtp), "handle_RCPT", refuse)
    send()
    relay()
    row = rows.get()
    assert list(story(row).values()) == ["dead"]
    assert "SMTPRecipientsRefused" in page_of(row)
    assert "ada is unknown" not in page_of(row)
    assert "ada is unknown" in page_of(row, revealed=True)
