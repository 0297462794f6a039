"""After ``begin_anew()``, an instance from before the erasure does not bring its values back."""

import pickle

import pytest
from django.db import transaction

from django_outbox.encryption import Erased, SubjectErased, begin_anew, erase
from tests.integration.erasure.conftest import nurse, patient, subject
from tests.integration.erasure.models import Nurse, Patient, Visit
from tests.support.databases import on_every_database

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic")]


def comes_back(person):
    erase(subject(person))
    assert begin_anew(subject(person))


def validate_and_save(instance):
    instance.full_clean()
    instance.save()


WRITES = [
    Patient.save,
    validate_and_save,
    lambda ada: ada.save(update_fields=["name"]),
    lambda ada: pickle.loads(pickle.dumps(ada)).save(),
    lambda ada: Patient.objects.bulk_update([ada], ["name"]),
]


@on_every_database
def test_an_outdated_instance_is_refused():
    ada = Patient.objects.get(pk=patient().pk)
    comes_back(ada)
    for write in WRITES:
        with pytest.raises(SubjectErased, match="refresh_from_db"), transaction.atomic():
            write(ada)
    assert isinstance(Patient.objects.get().name, Erased)


def test_it_does_not_replace_the_values_from_after_the_return():
    outdated = patient()
    comes_back(outdated)
    current = Patient.objects.get()
    current.name = "Ada King"
    current.save()
    with pytest.raises(SubjectErased):
        outdated.save()
    assert Patient.objects.get().name == "Ada King"


def test_new_values_are_saved_even_if_they_equal_the_erased_ones():
    grace = nurse()
    unsaved = Nurse(number=grace.number, text="day shift")
    comes_back(grace)
    unsaved.save()
    grace.boolean = True
    grace.save(update_fields=["boolean"])
    grace.refresh_from_db()
    grace.integer = 7
    grace.save()
    assert Nurse.objects.filter(pk=grace.pk).values_list("boolean", "integer").get() == (True, 7)


def test_the_history_of_an_outdated_instance_gets_no_erased_value():
    ada = patient()
    visit = Visit.objects.create(patient=ada, notes="a cough")
    comes_back(ada)
    visit.save(update_fields=["patient"])
    visit.delete()
    assert [isinstance(each.notes, Erased) for each in Visit.history.all()] == [True] * 3
