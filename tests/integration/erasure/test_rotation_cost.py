"""A key rotation reads the persons' keys once for each batch, and a finished table only once."""

import pytest
from django.db import connection
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext

from django_outbox.encryption import erase
from django_outbox.encryption.rotation import Task, reencrypt, reencrypt_together, sources
from django_outbox.models import OutboxMessage, Status
from django_outbox.operations.personal_data import reencryption
from django_outbox.operations.personal_data.reencryption import PayloadSource
from django_outbox.producer.validation import byte_length, write_json
from tests.integration.encryption.conftest import entry
from tests.integration.erasure.conftest import SHARED, admit, patient, run, subject
from tests.support.databases import on_every_database
from tests.support.plans import queries

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic", "topics")]


def rotate(settings, **keyrings):
    old = settings.OUTBOX_ENCRYPTION
    settings.OUTBOX_ENCRYPTION = {**old, "KEYRINGS": {**old["KEYRINGS"], **keyrings}}


def new_patient(number):
    return patient(email=f"{number}@example.com")


def publish(row):
    OutboxMessage.objects.filter(pk=row.pk).update(status=Status.PUBLISHED, published_at=Now())


def reads_of(table, function):
    with CaptureQueriesContext(connection) as captured:
        function()
    source = f"FROM {connection.ops.quote_name(table)}"
    return sum(source in each["sql"] for each in captured)


def test_the_reads_of_persons_keys_do_not_grow_with_the_persons_of_a_batch(settings):
    def reads(numbers, index):
        for number in numbers:
            person = new_patient(number)
            admit(person)
            publish(admit(person))
        rotate(settings, index=index)
        table = "django_outbox_encryption_subjectkey"
        return reads_of(table, lambda: run("outbox_reencrypt", "--index"))

    few = reads([0], f"{entry('i2')} {entry('i1', 'retired')}")
    many = reads([1, 2, 3], f"{entry('i3')} {entry('i2', 'retired')} {entry('i1', 'retired')}")
    assert many == few
    assert PayloadSource().census("default").index_kids == {"i3": 8}


def test_a_pass_that_finds_nothing_is_not_followed_by_a_count():
    admit(patient(), SHARED)
    source = PayloadSource()
    _, one_scan = queries(lambda: source.remaining(Task()))
    assert queries(lambda: reencrypt(source, Task()))[1] == one_scan


def test_a_message_that_gets_the_old_key_behind_the_pass_is_found(settings):
    old = admit(patient(), SHARED)
    rotate(settings, default=f"{entry('longer-id')} {entry('a', 'retired')}")
    undone = []

    def undo_once(step):
        if not undone:
            undone.append(OutboxMessage.objects.update(payload=old.payload, size=old.size))

    result = reencrypt(PayloadSource(), Task(), undo_once)
    assert (result.changed, result.left) == (2, 0)
    new = OutboxMessage.objects.get()
    growth = byte_length(write_json(new.payload)) - byte_length(write_json(old.payload))
    assert new.size - old.size == growth > 0


@on_every_database
def test_an_erasure_between_the_read_and_the_lock_is_not_undone(settings, monkeypatch):
    ada = patient()
    publish(admit(ada))  # Only decryption shows that it can get a new tag, so her key is read.
    admit(ada)
    admit(ada, SHARED)
    rotate(settings, index=f"{entry('i2')} {entry('i1', 'retired')}")
    verify = reencryption.verify_for_writing

    def erase_first(*arguments):
        erase(subject(ada))
        return verify(*arguments)

    monkeypatch.setattr(reencryption, "verify_for_writing", erase_first)
    reencrypt(PayloadSource(), Task(index=True))
    assert list(OutboxMessage.objects.values_list("index_tag", flat=True)) == ["", "", ""]


def test_the_columns_of_a_table_share_one_read_of_the_persons_keys():
    patient()
    table = "django_outbox_encryption_subjectkey"
    columns = [each for each in sources() if each.name.startswith("clinic.patient.")]
    one = reads_of(table, lambda: reencrypt(columns[0], Task()))
    assert reads_of(table, lambda: reencrypt_together(columns, Task(), lambda step: None)) == one
