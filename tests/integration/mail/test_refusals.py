"""A refusal costs no other recipient her mail, and sends nobody a second one."""

import json
from datetime import timedelta

import pytest
from anymail.message import AnymailMessage
from django.core import mail
from django.core.mail import EmailMultiAlternatives
from django.db import DataError
from django.utils import timezone, translation

from django_outbox.mail import find_mail
from django_outbox.mail.relays import RelayWithMail
from django_outbox.models import OutboxMessage
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.publishers.registry import close_publishers
from django_outbox.testing import Outbox
from tests.integration.mail.through_services import SHOP, relay, rows, send, states
from tests.support.databases import on_every_database_and_mongodb
from tests.support.mail_services import ADA, ANSWERS, BOB, ID

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings(
        "ignore::PendingDeprecationWarning",
        "ignore::DeprecationWarning",
        "ignore::anymail.exceptions.AnymailWarning",
    ),
]

EVE = "eve@example.com"


def statuses(address):
    return [row.status for row in find_mail(address)]


def postmark(request, accepts, code=412):
    entries = [entry["To"] for entry in request["Messages"]]
    sent = {"ErrorCode": 0, "Message": "OK", "MessageID": ID}
    refused = {"ErrorCode": code, "Message": "No."}
    return 200, [{**sent, "To": to} if accepts(to) else refused for to in entries]


def mailjet(request, accepts):
    results = [
        {"Status": "success", "To": [{"Email": to.lower(), "MessageID": 1}]}
        if accepts(to)
        else {"Status": "error"}
        for to in (entry["To"][0]["Email"] for entry in request["Messages"])
    ]
    return 400 if {"Status": "error"} in results else 200, {"Messages": results}


def amazon_ses(request, accepts):
    entries = [entry["Destination"]["ToAddresses"][0] for entry in request["BulkEmailEntries"]]
    results = [{"Status": "SUCCESS" if accepts(to) else "TRANSIENT_FAILURE"} for to in entries]
    return 200, {"BulkEmailEntryResults": results}


def mailtrap(request, accepts):
    ids = [ID] * (1 + (EVE in str(request)))
    entries = [entry["to"][0]["email"] for entry in request["requests"]]
    results = [{"success": accepts(to), "message_ids": ids} for to in entries]
    return 200, {"success": True, "responses": results}


@pytest.mark.parametrize("answer", [postmark, mailjet, amazon_ses, mailtrap])
def test_only_the_refused_entry_of_a_batch_is_retried(service, answer, caplog):
    def accepts(address):
        if address == BOB and len(service.requests) <= 2:
            return False
        delivered.append(address.lower())
        return True

    delivered = []
    service.use(answer.__name__)
    service.answer = lambda body: answer(json.loads(body), accepts)
    options = {"bcc": [EVE], "template_id": "7", "merge_data": {}}
    AnymailMessage(None, None, SHOP, ["Ada@example.com", BOB], **options).send()
    relay()
    assert (statuses(ADA), statuses(BOB)) == (["published"], ["pending"])
    assert [each.event for each in caplog.records if each.name == "django_outbox.mail"] == [
        "recipients_refused"
    ]
    for _ in range(3):
        relay()
    assert (delivered, statuses(BOB)) == ([ADA, BOB], ["published"])
    assert not any(EVE.encode() in each.body for each in service.requests[1:])


def test_an_entry_that_is_refused_for_good_is_a_dead_message(service):
    service.use("postmark")
    service.answer = lambda body: postmark(json.loads(body), ADA.__eq__, code=406)
    AnymailMessage(None, None, SHOP, [ADA, BOB], template_id=7, merge_data={}).send()
    relay()
    assert (statuses(ADA), statuses(BOB)) == (["published"], ["dead"])


def test_a_mail_is_dead_if_the_copy_for_a_refused_recipient_cannot_be_stored(service, monkeypatch):
    def fail(*args):
        raise DataError

    service.use("mandrill")
    service.answer = mandrill
    send(ADA, bcc=[BOB])
    monkeypatch.setattr("django_outbox.mail.publisher.store_mail", fail)
    relay()
    assert (statuses(BOB), len(service.requests)) == (["dead"], 1)
    assert "except to 1 of its recipients" in rows.get().last_error


def mandrill(body):
    to = [each["email"] for each in json.loads(body)["message"]["to"]]
    return 200, [{"email": each, "status": "sent" if each == ADA else "rejected"} for each in to]


def test_refused_blind_copies_do_not_see_each_other(service):
    service.use("mandrill")
    service.answer = mandrill
    send(ADA, bcc=[BOB, EVE])
    relay()
    assert [statuses(each) for each in (ADA, BOB, EVE)] == [["published"], ["dead"], ["dead"]]
    assert [BOB.encode() in each.body for each in service.requests[1:]] == [True, False]


def test_an_address_that_the_backend_adds_causes_no_endless_copies(service):
    service.use("mandrill", SEND_DEFAULTS={"bcc": [ADA]})
    service.answer = mandrill
    send(BOB)
    relay()
    assert states() == [("dead", 1)]


@pytest.mark.parametrize(
    ("name", "answer"),
    [
        ("mailersend", {"warnings": [{"type": "NEW"}]}),
        ("mailgun", {"id": ID, "message": "Accepted."}),
        ("mailtrap", {"success": True, "message_ids": [ID, ID]}),
        ("postmark", [ANSWERS["postmark"], {"ErrorCode": 412, "Message": "No."}]),
    ],
)
def test_a_success_that_anymail_does_not_understand_is_not_repeated(service, name, answer):
    service.use(name)
    service.answer = lambda body: (200, answer)
    send()
    relay()
    assert states() == [("dead", 1)]
    assert "may have been sent" in rows.get().last_error


def refuse_readers(body):
    return (403, {}) if b"reader" in body else (200, ANSWERS["resend"])


@pytest.mark.slow
@on_every_database_and_mongodb
@pytest.mark.parametrize("cause", ["", "mail_deferred"], ids=["new", "deferred once"])
def test_new_mail_does_not_wait_for_a_refused_newsletter(service, cause):
    service.use("resend")
    service.answer = refuse_readers
    for number in range(25):
        send(f"reader{number}@example.com")
    outage = RelayWithMail()
    outage.drain()
    assert (outage.is_any_broker_down, len(service.requests)) == (True, 25)
    Outbox().make_due()
    send(ADA)
    OutboxMessage.objects.filter(last_cause="").update(last_cause=cause)
    RelayWithMail().drain()
    assert statuses(ADA) == ["published"]
    assert ADA.encode() in b"".join(each.body for each in service.requests[25:27])


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["sender_answer", "data_answer"])
@pytest.mark.parametrize("code", [451, 554])
def test_a_backlog_survives_a_refusal_in_unknown_words(smtp, outbox_settings, stage, code):
    outbox_settings(MAIL={"MAX_ATTEMPTS": 2})
    setattr(smtp, stage, f"{code} Access denied: Sending paused for this account.")
    for _ in range(4):
        send()
    for _ in range(3):
        relay()
    setattr(smtp, stage, None)
    relay()
    assert (statuses(ADA), len(smtp.accepted)) == (["published"] * 4, 4)


@pytest.mark.slow
@on_every_database_and_mongodb
def test_the_third_equal_refusal_waits_until_other_mail_is_accepted(service):
    service.use("resend")
    service.answer = lambda body: (400, {}) if BOB.encode() in body else (200, ANSWERS["resend"])
    for _ in range(3):
        send(BOB)
    for _ in range(4):
        relay()
    assert states() == [("pending", 1), ("pending", 1), ("pending", 0)]
    Outbox().make_due()
    send(ADA)
    RelayWithMail().drain()
    for _ in range(3):
        relay()
    assert statuses(BOB) == ["dead"] * 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "backlog", "attempts"),
    [("550 5.4.5 Daily user sending quota exceeded.", 2, 0), ("451 Throttled", 12, 9)],
)
def test_one_accepted_mail_does_not_cost_the_backlog_its_attempts(
    smtp, monkeypatch, answer, backlog, attempts
):
    async def handle_data(server, session, envelope):
        return answer if envelope.rcpt_tos == [BOB] else "250 OK"

    monkeypatch.setattr(smtp, "handle_DATA", handle_data)
    for _ in range(backlog):
        send(BOB)
    send(ADA)
    for _ in range(5):
        relay()
    assert (statuses(ADA), statuses(BOB)) == (["published"], ["pending"] * backlog)
    assert sum(row.attempts for row in find_mail(BOB)) == attempts


def test_single_mails_stop_dying_at_the_third_equal_refusal(smtp):
    smtp.data_answer = "554 No"
    for _ in range(4):
        send()
        relay()
    assert [status for status, _ in states()] == ["dead", "dead", "pending", "pending"]


def test_one_refused_mail_in_a_backlog_is_dead_at_its_second_refusal(smtp, monkeypatch):
    async def handle_data(server, session, envelope):
        return "554 5.7.1 Spam" if envelope.rcpt_tos == [BOB] else "250 OK"

    monkeypatch.setattr(smtp, "handle_DATA", handle_data)
    send(BOB)
    send(ADA)
    relay()
    relay()
    assert states() == [("dead", 1), ("published", 1)]


@on_every_database_and_mongodb
def test_a_lasting_refusal_is_an_error_unless_other_mail_is_sent(service):
    def errors():
        return [each.subject for each in diagnose(collect_status()) if each.code == "mail_refused"]

    service.use("resend")
    service.answer = refuse_readers
    send("reader@example.com")
    relay()
    assert errors() == []
    rows.update(created_at=timezone.now() - timedelta(hours=1))
    assert errors() == ["django-mail.default"]
    send(ADA)
    close_publishers()  # A new process does not single out the refused mail.
    RelayWithMail().drain()
    assert errors() == []


def test_lazy_parts_are_sent_in_the_language_of_the_request(service):
    service.use("resend")
    lazy = translation.gettext_lazy("Yes")
    message = EmailMultiAlternatives(lazy, lazy, SHOP, [ADA])
    message.attach_alternative(lazy, "text/html")
    message.attach(lazy, lazy, "text/plain")
    with translation.override("de"):
        mail.get_connection(service.backend).send_messages([message])
        message.send()
    relay()
    direct, relayed = (json.loads(each.body) for each in service.requests)
    assert (relayed["html"], relayed) == ("Ja", direct)
