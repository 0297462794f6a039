"""Erasure, export and re-encryption in a project that is split by customer."""

import re
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from uuid import uuid4

import pytest
from django.apps import apps
from django.contrib import admin
from django.contrib.auth.models import User
from django.db import connections, transaction
from django.db.models import Q
from django.test import Client
from django.urls import path

from django_outbox import current_outbox, enqueue, using_outbox
from django_outbox.consumers import process_once
from django_outbox.encryption import (
    Erased,
    addresses,
    begin_anew,
    erase,
    export_subject,
    is_erased,
    keyring,
)
from django_outbox.encryption.admin import EraseMixin
from django_outbox.encryption.crypto import seal, subject_key_id
from django_outbox.encryption.erasure import subject_erased
from django_outbox.encryption.erasure.erasing import NOT_FOUND
from django_outbox.encryption.exceptions import SubjectErased
from django_outbox.encryption.guards.queries import stored_text
from django_outbox.encryption.models import SubjectKey
from django_outbox.models import OutboxMessage
from tests.integration.erasure.conftest import patient, receiving, run, subject
from tests.integration.erasure.models import Patient
from tests.support.celery_apps import no_app_stays  # noqa: F401 - a fixture
from tests.support.messages import received
from tests.support.tables import empty_tables

pytestmark = pytest.mark.slow

NORTH = "sqlite"
SHARDS = ["default", NORTH]
NAME = Patient._meta.get_field("name")
site = admin.AdminSite("shards")


@admin.register(Patient, site=site)
class PatientAdmin(EraseMixin, admin.ModelAdmin):
    pass


urlpatterns = [path("admin/", site.urls)]


class ShardRouter:
    def db_for_write(self, model, **hints):
        is_sharded = model._meta.app_label in ("clinic", "django_outbox_encryption")
        return current_outbox() if is_sharded else None

    db_for_read = db_for_write


@pytest.fixture(autouse=True)
def _shards(settings, clinic):
    if connections["default"].vendor in ("sqlite", "mongodb"):
        pytest.skip("The default database must be an SQL server.")
    empty_tables(NORTH)  # Other tests use it as their default database.
    settings.OUTBOX = {**getattr(settings, "OUTBOX", {}), "DATABASES": SHARDS}
    settings.DATABASE_ROUTERS = [ShardRouter()]
    models = list(apps.get_app_config("clinic").get_models())
    if Patient._meta.db_table not in connections[NORTH].introspection.table_names():
        with connections[NORTH].schema_editor() as editor:
            for model in models:
                editor.create_model(model)
    yield
    with connections[NORTH].schema_editor() as editor:
        for model in reversed(models):
            editor.delete_model(model)
    for model in apps.get_app_config("django_outbox_encryption").get_models():
        model._base_manager.using(NORTH).all()._raw_delete(NORTH)


def patient_in(alias, uid):
    with using_outbox(alias):
        return patient("Ada", uid=uid)


def make_old(alias):
    """Leave the shard as it was before the field had a subject."""
    old = seal(b"Ada", keyring().primary, NAME.seal_context)
    with connections[alias].cursor() as cursor:
        cursor.execute(f"UPDATE {Patient._meta.db_table} SET name = %s", [old])
    SubjectKey.objects.using(alias).all()._raw_delete(alias)


def old_patient():
    with using_outbox(NORTH):
        ada = Patient.objects.create(uid=uuid4(), name="Ada")
    make_old(NORTH)
    return ada


@pytest.mark.parametrize("has_key_elsewhere", [False, True])
def test_a_value_from_before_the_subject_is_found_in_its_shard(has_key_elsewhere):
    ada = old_patient()
    if has_key_elsewhere:
        patient_in("default", ada.uid)
    rows = export_subject(subject(ada))["data"]["clinic.Patient"]
    assert [row["name"] for row in rows] == ["Ada"] * (1 + has_key_elsewhere)
    assert NOT_FOUND not in erase(subject(ada)).not_reached
    assert isinstance(Patient.objects.using(NORTH).get().name, Erased)
    assert export_subject(subject(ada))["erased"]

    make_old(NORTH)  # A restore.
    run("outbox_erase", "--again")
    assert isinstance(Patient.objects.using(NORTH).get().name, Erased)


def test_reencrypt_uses_the_keys_of_each_shard():
    old_patient()
    run("outbox_reencrypt", "clinic.patient.name")
    raw = Patient.objects.using(NORTH).values_list(stored_text(NAME), flat=True).get()
    assert subject_key_id(raw) == SubjectKey.objects.using(NORTH).get().id
    assert not SubjectKey.objects.exists()


@pytest.mark.parametrize("home", [None, *SHARDS])
def test_every_shard_refuses_an_erased_person_until_they_come_back(home):
    uid, signals = uuid4(), []
    if home:
        patient_in(home, uid)

    def note(using, **kwargs):
        signals.append(using)

    subject_erased.connect(note)
    try:
        assert (NOT_FOUND in erase(("patient", uid)).not_reached) is (home is None)
    finally:
        subject_erased.disconnect(note)
    assert signals == ([home] if home else SHARDS)
    for alias in SHARDS:
        Patient.objects.using(alias).all()._raw_delete(alias)
        with pytest.raises(SubjectErased):
            patient_in(alias, uid)
    assert begin_anew(("patient", uid))
    for alias in SHARDS:
        patient_in(alias, uid)


def test_a_rolled_back_erasure_leaves_nothing_in_other_shards():
    ada = patient_in(NORTH, uuid4())
    with transaction.atomic(using=NORTH):
        erase(subject(ada))
        transaction.set_rollback(True, using=NORTH)
    assert not is_erased(subject(ada))


def test_a_split_by_app_keeps_all_keys_in_one_database(settings):
    class ByApp:
        def allow_migrate(self, db, app_label, **hints):
            return db == "default" if app_label == "clinic" else None

    settings.DATABASE_ROUTERS = [ByApp()]
    table = Patient._meta.db_table
    with transaction.atomic(using=NORTH), connections[NORTH].cursor() as cursor:
        cursor.execute(f"ALTER TABLE {table} RENAME TO elsewhere")
        ada = patient()
        assert export_subject(subject(ada))["data"]
        assert erase(subject(ada)).had_key
        assert NOT_FOUND in erase(("patient", uuid4())).not_reached
        assert not SubjectKey.objects.using(NORTH).exists()
        transaction.set_rollback(True, using=NORTH)


def test_a_shard_that_began_as_a_copy_does_not_own_the_erasures_of_its_original():
    original, own = addresses.remember("default"), addresses.current(NORTH)
    patient_in(NORTH, uuid4())
    original.save(using=NORTH, force_insert=True)
    with using_outbox(NORTH):
        assert addresses.labels(NORTH) == {own.label}


@pytest.fixture
def erase_in_the_admin(settings):
    settings.ROOT_URLCONF = __name__
    client = Client()
    client.force_login(User.objects.create_superuser("operator"))

    def post(person, **more):
        data = {"action": "erase_persons", "_selected_action": [person.pk], **more}
        page = client.post("/admin/clinic/patient/", data, follow=True)
        return " ".join(map(str, page.context["messages"]))

    return post


@contextmanager
def outage(tmp_path):
    """Yield a function after which nobody can connect to the second shard, until the block ends."""
    north = connections[NORTH]
    name, connection = north.settings_dict["NAME"], north.connection

    def begin(**kwargs):
        north.settings_dict["NAME"], north.connection = tmp_path / "missing" / "north", None

    try:
        yield begin
    finally:
        north.settings_dict["NAME"], north.connection = name, connection


@pytest.mark.parametrize("confirmation", [{}, {"erase": "yes"}])
def test_the_admin_names_a_shard_that_is_down(erase_in_the_admin, tmp_path, confirmation):
    ada = patient_in("default", uuid4())
    with outage(tmp_path) as begin:
        begin()
        said = erase_in_the_admin(ada, **confirmation)
    assert f"The database {NORTH} is unreachable" in said
    assert "Nobody was erased." in said
    assert Patient.objects.get().name == "Ada"


def test_the_admin_says_that_an_outage_may_have_interrupted_an_erasure(
    erase_in_the_admin, tmp_path
):
    ada = patient_in("default", uuid4())
    patient_in(NORTH, ada.uid)
    with outage(tmp_path) as begin, receiving(subject_erased, begin):
        said = erase_in_the_admin(ada, erase="yes")
    assert f"The database {NORTH} is unreachable" in said
    assert "may be erased in only some databases" in said
    erase_in_the_admin(ada, erase="yes")
    assert all(isinstance(Patient.objects.using(it).get().name, Erased) for it in SHARDS)


@pytest.fixture
def recipe():
    page = (Path(__file__).parents[3] / "docs/howto/several-databases.md").read_text()
    recipe = {}
    exec(re.findall(r"```python\n(.*?)```", page, re.DOTALL)[-1], recipe)
    return recipe


@pytest.mark.usefixtures("no_app_stays")
def test_the_manuals_recipe_refuses_a_celery_call_because_it_names_its_shard(recipe):
    from django_outbox.contrib.celery import OutboxCelery

    app = OutboxCelery("shards", broker="memory://", set_as_current=False)
    with transaction.atomic(), using_outbox("default"):
        enqueue("trial.ended", {"customer": 17}, delay=timedelta(days=3))
        app.send_task("remind", countdown=3600)
    with pytest.raises(RuntimeError, match="Celery"):
        recipe["move_events"](Q(), "default", NORTH)
    assert [OutboxMessage.objects.using(each).count() for each in SHARDS] == [2, 0]


def test_the_manuals_recipe_moves_a_customer_with_their_key_and_delayed_events(recipe):
    ada = patient_in("default", uuid4())
    with transaction.atomic():
        for customer in (17, 18, 17):
            enqueue("trial.ended", {"customer": customer}, delay=timedelta(days=3))
    events = OutboxMessage.objects.order_by("id").values_list("message_id", "available_at")
    before = list(events)

    recipe["copy_keys"](subject(ada), "default", NORTH)
    with using_outbox(NORTH):
        ada.save(using=NORTH)
    recipe["move_events"](Q(payload__customer=17), "default", NORTH)

    assert (list(events.all()), list(events.using(NORTH))) == (before[1:2], before[::2])
    assert list(SubjectKey.objects.using(NORTH)) == list(SubjectKey.objects.all())
    with using_outbox(NORTH):
        assert Patient.objects.get().name == "Ada"
    erase(subject(ada))
    assert [SubjectKey.objects.using(each).get().wrapped for each in SHARDS] == ["", ""]


def test_a_handler_may_erase_a_person_in_another_shard():
    uid = uuid4()
    row = patient_in(NORTH, uid)
    written = []

    def note(execute, sql, *arguments):
        written.append(sql)
        return execute(sql, *arguments)

    with connections[NORTH].execute_wrapper(note):
        process_once("erases", received(), lambda message: erase(subject(row)))
    assert any(sql.startswith(f'UPDATE "{Patient._meta.db_table}"') for sql in written)
    assert is_erased(subject(row))
