"""An erasure clears the stored mail to the person."""

import pytest
from django.db import transaction

from django_outbox.encryption import ErasureRefused, erase
from django_outbox.encryption.erasure import subject_erasing
from django_outbox.mail import find_mail, forget_recipient
from django_outbox.models import OutboxMessage
from django_outbox.producer.erased_mail import CLEARED
from tests.integration.erasure.conftest import admit, patient, run, subject
from tests.integration.erasure.models import Patient, Visit
from tests.integration.mail.conftest import server, smtp  # noqa: F401 - fixtures
from tests.integration.mail.sending import ADA, BOB, relay, send
from tests.support.databases import on_every_database

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("clinic", "smtp"),
    pytest.mark.filterwarnings("ignore::PendingDeprecationWarning", "ignore::DeprecationWarning"),
]


def mails():
    """Return the status of each mail, and whether it is cleared."""
    rows = OutboxMessage.objects.filter(kind="mail").order_by("pk")
    return [(row.status, row.payload == CLEARED) for row in rows]


@on_every_database
def test_sent_mail_is_cleared_at_once_and_waiting_mail_after_it_is_sent(smtp):  # noqa: F811
    ada = patient()
    send(ADA)
    send(BOB)
    relay()
    send(BOB, ADA)
    assert erase(subject(ada), dry_run=True).erased["mail"] == 2
    assert len(find_mail(ADA)) == 2
    erase(subject(ada))
    assert mails() == [("published", True), ("published", False), ("pending", False)]
    assert not find_mail(ADA).exists()
    relay()
    assert mails() == [("published", True), ("published", False), ("published", True)]
    assert len(smtp.accepted) == 3


def test_a_dead_copy_for_a_refused_recipient_is_cleared_and_never_sent(smtp):  # noqa: F811
    ada = patient()
    smtp.recipient_answers = {ADA: "550 5.1.1"}
    send(BOB, ADA)
    erase(subject(ada))
    relay()
    assert mails() == [("published", True), ("dead", True)]
    run("outbox_requeue", "--all")
    relay()
    assert "erased" in OutboxMessage.objects.get(status="dead").last_error


def test_a_discarded_mail_is_cleared():
    ada = patient()
    send(ADA)
    erase(subject(ada))
    run("outbox_discard", "--status", "pending", "--all")
    assert mails() == [("discarded", True)]


def test_mail_without_a_tag_is_found_too():
    ada = patient()
    send(ADA)
    send(BOB)
    relay()
    forget_recipient(ADA)
    forget_recipient(BOB)
    erase(subject(ada))
    assert mails() == [("published", True), ("published", False)]


def test_an_address_may_be_only_in_an_event(topics):
    ada = Patient(name="Ada", email=ADA, born="1990-01-01")
    send(ADA)
    relay()
    admit(ada)
    erase(subject(ada))
    assert mails() == [("published", True)]


def test_a_receiver_can_name_a_further_address_and_send_a_last_mail(connect):
    @connect(subject_erasing)
    def say_goodbye(**kwargs):
        send(BOB)
        forget_recipient(BOB)

    erase(subject(patient()))
    assert relay().published == 1
    assert mails() == [("published", True)]


def test_a_refused_erasure_clears_nothing():
    ada, bob = patient(), patient("Bob")
    Visit.objects.create(patient=ada, notes="a cough")
    Visit.objects.update(patient=bob)
    send(ADA)
    relay()
    with transaction.atomic(), pytest.raises(ErasureRefused):
        erase(subject(ada))
    assert mails() == [("published", False)]


def test_a_receiver_may_send_a_last_mail_and_delete_the_persons_rows(connect):
    @connect(subject_erasing)
    def delete(**kwargs):
        send(ADA)
        Patient.objects.all().delete()

    erase(subject(patient()))
    relay()
    assert mails() == [("published", True)]
