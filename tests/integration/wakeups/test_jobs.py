"""Who is woken for what, and how the wake-ups are routed and bounded."""

import subprocess
import sys
from io import StringIO

import pytest
from django.core import mail
from django.core.management import call_command
from django.db import transaction

from django_outbox import Event
from django_outbox.brokers.celery.wakeups import sender
from django_outbox.brokers.celery.wakeups.jobs import Job, Work
from django_outbox.celery_workers.passes.running import SLICE, slice_for
from django_outbox.consumers import consumer
from django_outbox.contrib.celery import send_through_outbox
from django_outbox.django_tasks import task_options
from django_outbox.django_tasks.running import register_consumer
from django_outbox.models import Destination, OutboxMessage, RelayProcess
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.relay.loop import Relay
from django_outbox.schedules import registry, schedule
from django_outbox.tenants import current_tenant
from django_outbox.testing import Outbox
from tests.support import tenants
from tests.support.celery_apps import no_app_stays
from tests.support.deliveries import book, booked, consume, send, states
from tests.support.ports import free_port
from tests.support.tasks import task
from tests.support.threads import wait_until

__all__ = ["no_app_stays"]

pytestmark = pytest.mark.slow


RELAY = "django_outbox.tasks.relay"
WAKE_UP = "django_outbox.tasks.wake_up"


def test_every_consumer_task_and_consumer_function_gets_every_event(shop):
    shop.task("ledger")(book)
    shop.task("sync")(lambda message: book(message, "sync"))
    consumer("order.#", name="audit")(lambda message: book(message, "audit"))
    send(1, 2, 3, aggregate=7)
    shop.work()
    assert booked() == booked("sync") == booked("audit") == [1, 2, 3]


def test_a_rollback_sends_no_wake_up(shop):
    with transaction.atomic():
        send(1)
        transaction.set_rollback(True)
    assert shop.take() == []


def test_a_commit_succeeds_and_leaves_the_message_pending_if_the_broker_is_down(
    shop, caplog, monkeypatch
):
    monkeypatch.setattr(sender, "_tick", lambda: 0)
    shop.app.conf.broker_url = f"redis://127.0.0.1:{free_port()}"
    shop.app.conf.broker_transport_options = {"max_retries": 0}
    send(1)
    wait_until(lambda: "could not be woken" in caplog.text, "the failure is logged")
    assert OutboxMessage.objects.pending().count() == 1


@pytest.mark.usefixtures("no_hurry")
def test_a_wake_up_carries_the_options_of_the_task_but_skips_its_apply_async(shop):
    options = {"soft_time_limit": 7, "time_limit": 9, "expires": 1}
    shop.task(apply_async=lambda *args, **kwargs: 1 / 0, **options)(book)
    shop.app.conf.task_routes = {
        "ledger": {"queue": (queue := f"{shop.queue}-apart"), "priority": 3}
    }
    send(1)
    assert shop.work() == [RELAY]
    [wake_up] = shop.take(queue)
    assert (wake_up.headers["timelimit"], wake_up.properties["priority"]) == ([9, 7], 3)
    assert (wake_up.headers["expires"], wake_up.headers["ignore_result"]) == (None, True)


@task
@task_options(timeout=600)
def export():
    return "done"


def test_wake_ups_for_functions_and_django_tasks_have_a_time_limit_above_their_timeout(
    shop, settings
):
    settings.TASKS = {"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}}
    register_consumer()
    consumer("order.*", name="ledger", timeout=100)(book)
    shop.app.conf.task_soft_time_limit = 60
    shop.app.conf.task_routes = {
        "django_outbox.consumers.ledger": {"queue": (functions := f"{shop.queue}-functions")},
        "django_outbox.django_tasks.default": {"queue": (tasks := f"{shop.queue}-tasks")},
    }
    send(1)
    result = export.enqueue()
    shop.work()
    assert [100 < min(each.headers["timelimit"]) < 150 for each in shop.take(functions)] == [True]
    assert [min(each.headers["timelimit"]) > 600 for each in shop.take(tasks)] == [True]
    shop.tick()
    shop.work(tasks)
    result.refresh()
    assert result.return_value == "done"


@pytest.mark.usefixtures("no_hurry")
def test_mail_has_its_own_wake_up(shop, settings):
    real = "django.core.mail.backends.locmem.EmailBackend"
    if hasattr(mail, "mailers"):
        outbox = {"BACKEND": "django_outbox.mail.EmailBackend", "OPTIONS": {"using": "real"}}
        settings.MAILERS = {"default": outbox, "real": {"BACKEND": real}}
    else:
        settings.EMAIL_BACKEND = "django_outbox.mail.EmailBackend"
        settings.OUTBOX = {**shop.outbox, "MAIL": {"BACKEND": real}}
    for _ in range(2):
        with transaction.atomic():
            mail.send_mail("Receipt", "Thanks", "shop@example.com", ["customer@example.com"])
        if not mail.outbox:
            assert shop.work() == ["django_outbox.mail"]
    assert len(shop.take()) == 1  # This wake-up is lost.
    assert shop.tick() == ["django_outbox.mail"]
    assert len(mail.outbox) == 2


@pytest.mark.usefixtures("no_app_stays")
def test_a_task_sent_through_the_outbox_runs_and_wake_ups_are_neither_stored_nor_logged(
    shop, settings, caplog
):
    settings.OUTBOX = {"CELERY": {**shop.outbox["CELERY"], "OUTSIDE_TRANSACTION": "enqueue"}}
    send_through_outbox(shop.app)
    calls = []
    shop.task()(book)
    remind = shop.task("remind", base=None, topics=())(lambda: calls.append(1))
    with transaction.atomic():
        remind.delay()
        send(1)
    shop.work()
    assert (calls, booked(), OutboxMessage.objects.count()) == ([1], [1], 2)
    assert "bypasses" not in caplog.text


@pytest.mark.usefixtures("no_hurry")
def test_beat_does_not_wake_a_paused_consumer_until_it_is_resumed(shop, monkeypatch):
    monkeypatch.setattr("django_outbox.models.paused.INTERVAL", 0)
    shop.task()(book)
    call_command("outbox_consumers", "--store", stdout=StringIO())
    call_command("outbox_pause", "--consumer", "ledger", "--reason", "test", stdout=StringIO())
    send(1)
    assert (shop.work(), shop.tick(), states()) == ([RELAY], [], [("pending", 0)])
    call_command("outbox_resume", "--consumer", "ledger", stdout=StringIO())
    wait_until(lambda: shop.tick() is not None and booked() == [1], "the consumer has resumed")


def test_the_relay_task_that_beat_calls_runs_the_schedules(shop, monkeypatch):
    monkeypatch.setattr(registry, "_declared", {})
    shop.task()(book)
    schedule("closing", event=Event("order.closed", {"n": 7}), every=1)
    wait_until(
        lambda: shop.tick() is not None and booked()[:1] == [7], "it has occurred", every=0.2
    )


@pytest.mark.usefixtures("no_app_stays")
def test_the_status_has_one_known_backlog_for_each_consumer(shop):
    send_through_outbox(shop.app)
    shop.task("ledger")(book)
    shop.task("sync")(book)
    shop.tick()
    send(1, 2)
    Relay().drain()
    rows = [(each.name, each.backlog.number) for each in collect_status().flow]
    assert [each for each in rows if each[0] != shop.queue] == [("ledger", 2), ("sync", 2)]


def test_only_the_relay_task_that_beat_calls_writes_the_heartbeat(shop):
    shop.task()(book)
    send(1)
    shop.work()
    assert not RelayProcess.objects.exists()
    shop.tick()
    assert RelayProcess.objects.alive().get().name == "Celery beat"


def test_a_worker_ignores_the_wake_up_of_a_consumer_that_it_does_not_know(shop):
    consumer("order.*", name="newer")(book)
    sender.wake_in_background(Job(Work.CONSUMER, "default", name="newer"))
    [wake_up] = shop.take()
    kwargs = {**wake_up.decode()[1], "name": "newest", "added_later": 1}
    assert shop.app.tasks["django_outbox.tasks.wake_up"].apply([], kwargs, throw=True).successful()


@pytest.mark.parametrize("hook", [tenants.HOOK, tenants.OWN_TABLES])
def test_a_task_runs_in_the_tenant_of_its_event(shop, settings, hook):
    settings.OUTBOX_TENANTS = hook
    seen = []
    shop.task()(lambda message: seen.append(current_tenant()))
    for name in ("acme", "beta"):
        with tenants.tenant(name):
            send(1)
        shop.work()
    assert seen == ["acme", "beta"]


def test_in_eager_mode_the_tasks_run_right_after_the_commit(shop):
    shop.app.conf.task_always_eager = True
    shop.task()(book)
    with transaction.atomic():
        send(1)
        assert booked() == []
    assert (booked(), shop.take()) == ([1], [])


@pytest.mark.parametrize("options", [{}, {"twice": True}])
def test_drain_runs_consumer_tasks_without_being_given_them(shop, options):
    shop.task()(book)
    with transaction.atomic():
        send(1)
        Outbox().drain(**options)
        assert booked() == [1]


def test_outbox_consume_wakes_consumer_tasks_and_runs_them_only_if_they_are_named(shop):
    shop.task()(book)
    consumer("order.*", name="audit")(lambda message: book(message, "audit"))
    send(1)
    shop.take()
    consume()
    assert (booked(), booked("audit")) == ([], [1])
    assert "ledger" in [each.headers["shadow"] for each in shop.take()]
    consume("--consumers", "ledger")
    assert states() == [("done", 1)]


def test_migrate_stores_only_tasks_that_have_topics_as_consumers(shop):
    shop.task(consumer_name="books")(book)
    shop.task("other", topics=())(book)
    call_command("migrate", "django_outbox", verbosity=0)
    assert list(Destination.objects.values_list("name", "patterns")) == [("books", ["order.*"])]


def test_enqueuing_does_not_import_the_task_modules(tmp_path):
    (tmp_path / "shop.py").write_text(
        "from celery import Celery\n"
        "app = Celery(broker='memory://', include=['shop_tasks'], fixups=[])\n"
    )
    (tmp_path / "shop_tasks.py").write_text("print('imported')")
    script = """
import django
from django.conf import settings
settings.configure(
    INSTALLED_APPS=["django_outbox"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    OUTBOX={"CELERY": {"APP": "shop:app"}},
)
django.setup()
from django.db import connection, transaction
from django_outbox import enqueue
from django_outbox.brokers.celery.wakeups.sender import flush_wake_ups
from django_outbox.consumers.registry import all_consumers
from django_outbox.models import OutboxMessage
with connection.schema_editor() as editor:
    editor.create_model(OutboxMessage)
with transaction.atomic():
    enqueue("order.placed", {})
flush_wake_ups()
print("enqueued")
all_consumers()
"""
    ran = subprocess.run(
        [sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True
    )
    assert (ran.stdout.split(), ran.stderr) == (["enqueued", "imported"], "")


@pytest.mark.parametrize(
    ("waited", "limit", "seconds"), [(0, None, SLICE), (20, None, 2), (600, None, 5), (600, 2, 0.2)]
)
def test_a_wake_ups_time_slice_grows_with_its_wait_and_stays_well_below_the_time_limit(
    waited, limit, seconds
):
    assert slice_for(waited, limit) == seconds


def test_a_router_that_reads_an_argument_is_skipped_and_reported(shop, caplog):
    own = f"{shop.queue}-ledger"
    shop.app.conf.task_routes = [lambda name, args, *_, **__: args[0], {"ledger": {"queue": own}}]
    shop.task()(book)
    send(1)
    shop.work()
    shop.work(own)
    assert booked() == [1]
    assert "router_failed" in [getattr(each, "event", "") for each in caplog.records]
    assert own not in shop.app.amqp.queues  # A worker without -Q would read it.


def test_the_relay_leaves_a_consumer_to_the_workers_of_its_own_queue(shop):
    shop.app.conf.task_routes = {"ledger": {"queue": (own := f"{shop.queue}-ledger")}}
    shop.task()(book)
    for number in (1, 2):
        send(number)
        shop.work()
        assert number not in booked()
        shop.work(own)
        assert number in booked()


def test_in_eager_mode_the_status_does_not_ask_for_a_worker(shop):
    shop.app.conf.task_always_eager = True
    [found] = [each for each in diagnose(collect_status()) if each.code == "no_relay"]
    assert (found.level, found.advice.split()[0]) == ("info", "task_always_eager")
