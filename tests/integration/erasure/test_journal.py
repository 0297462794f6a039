"""The journal with several databases, damaged files, and dumps of the persons' keys."""

import shutil
from contextlib import contextmanager
from io import StringIO

import pytest
from django.core import checks
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection, transaction

from django_outbox.encryption import addresses, begin_anew, erase, erasure, is_erased
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.erasure.restored_keys import erasing
from django_outbox.encryption.erasure.rotation import pending_erasures
from django_outbox.encryption.exceptions import ErasureRefused, KeyDestroyed
from django_outbox.encryption.models import DatabaseAddress, SubjectKey
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.models import OutboxMessage
from tests.integration.encryption.conftest import entry
from tests.integration.erasure.backups import KEYS, backup, problems, rewrap
from tests.integration.erasure.columns import names
from tests.integration.erasure.conftest import patient, receiving, run, subject
from tests.support.databases import on_every_database
from tests.support.registries import forget_event_type
from tests.support.tenants import HOOK, retire, tenant

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic")]


@contextmanager
def at(address):
    """Give the database another address. tests/docs makes real copies."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(addresses, "address_of", lambda connection: address)
        yield addresses.current("default").label


def erased_elsewhere(person, also=lambda: None):
    addresses.remember("default")
    restore = backup()
    with at("staging/shop") as label:
        erase(subject(person))
        also()
    restore()
    return label


@on_every_database
def test_an_erasure_of_a_copy_is_not_repeated_and_can_be_dismissed_for_good():
    ada = patient()
    label = erased_elsewhere(ada)
    restore = backup()
    assert problems() == ["W090"]
    with pytest.raises(CommandError, match=rf"(?s)staging/shop.*{subject(ada)}.*-from {label}"):
        run("outbox_erase", "--again", "--noinput")
    run("outbox_erase", "--again", "--dismiss-from", label, "--dry-run")
    assert problems() == ["W090"]
    run("outbox_erase", "--again", "--dismiss-from", label)
    restore()
    run("outbox_erase", "--again")
    assert (problems(), names()) == ([], ["Ada"])

    restore = backup()
    erase(subject(ada))  # The real erasure gets an entry of its own.
    restore()
    run("outbox_erase", "--again")
    assert (problems(), names()) == ([], [""])


def test_an_erasure_of_another_database_is_applied_on_request_and_then_is_ones_own():
    label = erased_elsewhere(patient())
    restore = backup()
    for wrong in (["--apply-from", "typo"], ["--apply-from", label, "--dismiss-from", label]):
        with pytest.raises(CommandError, match="label"):
            run("outbox_erase", "--again", *wrong)
    assert names() == ["Ada"]
    run("outbox_erase", "--again", "--apply-from", label)
    assert (problems(), names()) == ([], [""])
    restore()
    assert problems() == ["E086"]


def test_a_restore_into_a_new_database_needs_no_option():
    ada = patient()
    addresses.remember_after_migrate(using="default")
    restore = backup()
    erase(subject(ada))
    restore()
    with at("new/shop"):
        run("outbox_erase", "--again")
        assert (problems(), names(), DatabaseAddress.objects.count()) == ([], [""], 2)


def test_an_entry_without_a_label_applies_to_every_database(tmp_path):
    erased_elsewhere(patient())
    [file] = tmp_path.rglob("*.json")
    file.rename(file.with_stem(file.stem[:32]))
    run("outbox_erase", "--again")
    assert (problems(), names()) == ([], [""])


def test_the_address_of_postgresql_names_the_cluster():
    if connection.vendor != "postgresql":
        pytest.skip("needs PostgreSQL")
    assert "(cluster " in addresses.current("default").address

    def without_the_function(execute, sql, *args):
        return execute(sql.replace("pg_control_system", "missing"), *args)

    with connection.execute_wrapper(without_the_function):
        assert "(cluster " not in addresses.current("default").address
        assert erase(subject(patient())).is_journalled


def test_a_dump_of_a_copy_does_not_erase_anybody(tmp_path):
    dump = str(tmp_path / "keys.json")
    erased_elsewhere(patient(), lambda: run("dumpdata", KEYS, "--output", dump))
    with pytest.raises(ErasureRefused):
        run("loaddata", dump)
    assert names() == ["Ada"]


def test_a_dump_of_a_copy_that_deleted_a_tenant_does_not_erase_anybody(tmp_path, settings):
    settings.OUTBOX_TENANTS, dump = HOOK, str(tmp_path / "keys.json")
    with tenant("acme"):
        patient()
    addresses.remember("default")
    restore = backup()
    with at("staging/shop"):
        retire("acme")
        run("outbox_erase", "--deleted-tenant", "acme", "--noinput")
        run("dumpdata", KEYS, "--output", dump)
    restore()
    with pytest.raises(ErasureRefused):
        run("loaddata", dump)
    assert names() == ["Ada"]


@pytest.mark.parametrize("content", [b"", b"[]", b'{"subject": 7}', b"\xff"])
def test_damaged_files_do_not_stop_the_other_erasures(tmp_path, content):
    known = [patient("Ada"), patient("Bob")]
    patient("Dan")
    restore = backup()
    unknown = patient("Cem")
    for each in (*known, unknown):
        erase(subject(each))
    for file in tmp_path.rglob("*.json"):
        if subject(known[1]) not in file.read_text():
            file.write_bytes(content)
    restore()
    assert problems() == ["E086"]
    assert run("outbox_erase", "--again").count("damaged") == 2
    assert names() == ["", "", "Dan"]
    assert run("outbox_erase", "--again").count("damaged") == 1  # The other one is repaired.


def test_an_entry_with_an_altered_id_does_not_erase_that_person(tmp_path):
    ada, bob = patient("Ada"), patient("Bob")
    restore = backup()
    erase(subject(ada))
    (file,) = tmp_path.rglob("*.json")
    file.write_text(file.read_text().replace(subject(ada), subject(bob)))
    restore()
    assert "damaged" in run("outbox_erase", "--again")
    assert names() == ["", "Bob"]
    restore()
    assert "damaged" not in run("outbox_erase", "--again")
    assert names() == ["", "Bob"]


def test_a_file_with_another_extension_is_still_an_entry(tmp_path):
    ada = patient("Ada")
    restore = backup()
    erase(subject(ada))
    (file,) = tmp_path.rglob("*.json")
    file.rename(f"{file}.bak")
    restore()
    run("outbox_erase", "--again")
    assert names() == [""]


def test_an_erasure_of_several_keys_is_pending_once(rings):
    ada = patient()
    rings(entry("s2"), entry("s1", "retired"))
    run("outbox_reencrypt", "--new-keys", "django_outbox_encryption")
    erase(subject(ada))
    assert [set(each.waits_for) for each in pending_erasures(keyring("subjects"))] == [{"s1", "s2"}]


def test_a_command_that_meets_a_conflict_says_to_run_it_again():
    def locked(execute, sql, *args):
        if sql.startswith("UPDATE"):
            raise OperationalError("database is locked")
        return execute(sql, *args)

    ada = patient()
    with connection.execute_wrapper(locked), pytest.raises(CommandError, match="command again"):
        run("outbox_erase", subject(ada), "--noinput")


def test_a_missing_journal_is_reported(tmp_path):
    ada = patient()
    restore = backup()
    erase(subject(ada))
    restore()
    shutil.rmtree(tmp_path / "journal")
    warnings = StringIO()
    call_command("outbox_erase", "--again", stdout=StringIO(), stderr=warnings)
    assert "ERASURE_JOURNAL" in warnings.getvalue()


def test_one_failing_erasure_does_not_stop_the_others():
    persons = [patient("Ada"), patient("Bob"), patient("Cem")]
    restore = backup()
    for each in persons:
        erase(subject(each))
    restore()

    def fail(subject, **kwargs):
        if subject.id == str(persons[1].uid):
            raise ZeroDivisionError

    with receiving(erasure.subject_erased, fail), pytest.raises(CommandError, match="ZeroDivision"):
        run("outbox_erase", "--again")
    with erasing():  # Bob's key is refused otherwise.
        assert names() == ["", "Bob", ""]


def test_a_failing_commit_callback_does_not_keep_erasures_out_of_the_journal(tmp_path):
    persons = [patient("Ada"), patient("Bob")]

    def fail_later(**kwargs):
        transaction.on_commit(lambda: 1 / 0)

    with (
        receiving(erasure.subject_erased, fail_later),
        pytest.raises(ZeroDivisionError),
        transaction.atomic(),
    ):
        reports = [erase(subject(each)) for each in persons]
    assert all(each.is_journalled for each in reports)
    assert len(list(tmp_path.rglob("*.json"))) == 2


@pytest.mark.parametrize("old", [[], [entry("s1", "destroyed")], [entry("s1", "retired")]])
def test_an_older_dump_does_not_replace_working_keys(rings, tmp_path, old):
    patient()
    run("dumpdata", KEYS, "--output", str(tmp_path / "keys.json"))
    rings(entry("s2"), entry("s1", "retired"))
    rewrap()
    before = list(SubjectKey.objects.values())
    rings(entry("s2"), *old)
    run("loaddata", str(tmp_path / "keys.json"))
    assert (list(SubjectKey.objects.values()), names()) == (before, ["Ada"])


def test_after_a_restore_the_checks_name_the_dump_of_the_keys(rings):
    patient()
    rings(entry("s2"), entry("s1", "destroyed"))
    found = checks.run_checks(tags=[checks.Tags.database], databases=["default"])
    hints = [each.hint for each in found if each.id.startswith("django_outbox_encryption")]
    assert hints
    assert all("loaddata" in hint and "original key" not in hint for hint in hints)
    with pytest.raises(KeyDestroyed, match="loaddata"):
        names()
    with pytest.raises(CommandError, match="loaddata"):
        run("outbox_keys", "status")


def test_other_services_learn_in_order_that_a_person_came_back(outbox_settings, settings):
    topics = ["privacy.erased", "privacy.back"]
    outbox_settings(ERASURE_TOPIC=topics[0], BEGIN_ANEW_TOPIC=topics[1], REQUIRE_EVENT_TYPES=True)
    ada = patient()
    try:
        for step in (begin_anew, erase, begin_anew, begin_anew, erase):
            step(subject(ada))
        with (
            receiving(erasure.subject_began_anew, lambda **kwargs: 1 / 0),
            pytest.raises(ZeroDivisionError),
        ):
            begin_anew(subject(ada))
        assert is_erased(subject(ada))
        settings.OUTBOX = {"ERASURE_TOPIC": topics[0]}
        with pytest.raises(ImproperlyConfiguredOutbox, match="BEGIN_ANEW_TOPIC"):
            begin_anew(subject(ada))
        assert is_erased(subject(ada))
        outbox_settings(ERASURE_TOPIC=topics[0], BEGIN_ANEW_TOPIC="")
        assert begin_anew(subject(ada))
    finally:
        for topic in topics:
            forget_event_type(topic, 1)
    sent = OutboxMessage.objects.order_by("pk")
    assert [each.topic for each in sent] == [*topics, topics[0]]
    assert {(each.aggregate_type, each.payload["id"]) for each in sent} == {
        ("erasure", str(ada.uid))
    }
