"""An error of this package's system checks stops every kind of process before it works."""

import pytest

from django_outbox.models import Destination, Owner
from tests.support.woken import woken
from tests.support.workers import workers

__all__ = ["woken", "workers"]


@pytest.fixture
def misconfigured(woken):
    woken.outbox["ROUTES"] = [("#", {}), ("order.*", {"ordering": "none"})]
    return woken


def test_a_celery_worker_exits_even_if_celery_skips_the_checks(misconfigured):
    worker = misconfigured.worker(ready="does not start", CELERY_SKIP_CHECKS="1")
    assert worker.wait() == 1
    assert "django_outbox.E022" in worker.text


@pytest.mark.parametrize("command", ["outbox_relay", "outbox_consume --processes 2"])
def test_a_command_exits(misconfigured, command):
    process = misconfigured.program("django", *command.split())
    assert process.wait() == 1
    assert "django_outbox.E022" in process.text


@pytest.fixture(params=["another project", "renamed consumer"])
def advice(request, woken):
    """Make the database refuse the project, and return the option that the error must offer."""
    if request.param == "another project":
        Owner.objects.create(id=Owner.ID, source="/billing")
        return "--adopt-tables"
    Destination.objects.all().delete()
    Destination.objects.create(kind="consumer", name="former", patterns=["#"])
    return "--merge"


def test_a_celery_worker_exits_if_the_database_refuses_it(woken, advice):
    stored = Destination.objects.count()
    worker = woken.worker(ready="does not start")
    assert worker.wait() == 1
    assert advice in worker.text
    assert Destination.objects.count() == stored
