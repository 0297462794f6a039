"""Writing to, and operating, outboxes in two databases."""

import json
import re
from io import StringIO
from types import ModuleType
from uuid import uuid7

import pytest
from django.apps import apps
from django.contrib.admin import AdminSite
from django.contrib.auth.models import Group, User
from django.core.mail import EmailMessage
from django.core.management import CommandError, call_command
from django.db import connections, transaction
from django.test import RequestFactory
from django.urls import path

from django_outbox import Event, admin, cancel, current_outbox, enqueue, enqueue_many, using_outbox
from django_outbox.admin.audit import audit_rows, entries_of
from django_outbox.conf import settings_problems
from django_outbox.consumers import Consumer, consumer, once_outside, process_once
from django_outbox.consumers.registry import Mode, isolated_registry
from django_outbox.contrib.health.views import HealthView
from django_outbox.databases import serving
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.runners import needed_runners, registered_runners
from django_outbox.encryption.management import database_errors_in_words
from django_outbox.exceptions import ImproperlyConfiguredOutbox, UnsafeWrite, WrongDatabase
from django_outbox.mail import EmailBackend, forget_recipient
from django_outbox.messages import Message
from django_outbox.models import Delivery, OutboxMessage, Status
from django_outbox.producer.placement import named
from django_outbox.tasks import relay
from django_outbox.tenants import TENANT_HEADER
from django_outbox.testing import Outbox
from django_outbox.webhooks.outgoing import capture, publisher
from tests.support.celery_apps import no_app_stays  # noqa: F401 - a fixture
from tests.support.databases import needs_postgresql
from tests.support.deliveries import SETTINGS, consume, send
from tests.support.receiving import foreign, receive
from tests.support.tables import empty_tables
from tests.support.tasks import default_task_backend, task
from tests.support.tenants import OwnTables, active, tenant

OTHER = "sqlite"
pytestmark = [
    pytest.mark.slow,
    needs_postgresql,
    pytest.mark.django_db(databases=["default", OTHER]),
    pytest.mark.usefixtures("_has_two_databases"),
]
LOCMEM = {"default": {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}}


@pytest.fixture
def _has_two_databases(settings):
    if connections["default"].vendor in ("sqlite", "mongodb"):
        pytest.skip("The default database must be an SQL server.")
    empty_tables(OTHER)  # Other tests use it as their default database.
    settings.OUTBOX = {"PUBLISHERS": LOCMEM, "MAIL": {}}
    settings.TASKS = {"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}}


@pytest.fixture
def listed(settings, _has_two_databases):
    settings.OUTBOX = {**settings.OUTBOX, "DATABASES": ["default", OTHER]}


def stored():
    return [OutboxMessage.objects.using(alias).count() for alias in ("default", OTHER)]


def run(*arguments):
    output = StringIO()
    call_command(*arguments, stdout=output, stderr=output)
    return output.getvalue()


def mail():
    EmailBackend().send_messages(
        [EmailMessage("Hello", "Hello", "a@example.com", ["b@example.com"])]
    )


def event():
    enqueue("order.placed", {})


@task
def recount():
    pass


def django_task():
    return recount.enqueue()


def dead_message():
    with transaction.atomic(using=OTHER):
        message = enqueue("order.placed", {}, using=OTHER)
    OutboxMessage.objects.using(OTHER).update(status=Status.DEAD)
    return message


def test_using_writes_and_cancels_in_that_database(listed):
    message = enqueue("order.placed", {}, using=OTHER)
    enqueue_many([Event("order.placed", {})], using=OTHER)
    assert stored() == [0, 2]
    assert not cancel(message.message_id)
    assert cancel(message.message_id, using=OTHER)
    assert cancel(message)


def test_the_result_of_a_task_is_found_in_any_outbox(listed):
    with using_outbox(OTHER):
        result = django_task()
    assert default_task_backend.get_result(result.id).id == result.id


def test_a_recipient_is_forgotten_in_every_outbox(listed):
    mail()
    with using_outbox(OTHER):
        mail()
    assert forget_recipient("b@example.com") == 2


def test_a_database_without_an_outbox_is_refused():
    with pytest.raises(WrongDatabase, match="DATABASES"):
        enqueue("order.placed", {}, using=OTHER)


@pytest.mark.parametrize("write", [event, mail, django_task])
def test_a_write_beside_the_transaction_is_refused_unless_it_is_named(listed, write):
    with transaction.atomic(using=OTHER):
        with pytest.raises(WrongDatabase, match=f"'default'.*'{OTHER}'") as refused:
            write()
        assert "using=" not in str(refused.value)  # Tasks and mail have no such argument.
        with using_outbox(OTHER):
            write()
        assert stored() == [0, 1]
        transaction.set_rollback(True, using=OTHER)
    assert stored() == [0, 0]


@pytest.mark.usefixtures("no_app_stays")
def test_a_celery_call_is_refused_beside_the_transaction_and_stored_in_the_named_outbox(listed):
    from django_outbox.contrib.celery import OutboxCelery

    app = OutboxCelery("several", broker="memory://", set_as_current=False)
    charge = app.task(recount.func, name="charge", shared=False)
    with transaction.atomic(using=OTHER):
        with pytest.raises(WrongDatabase):
            charge.delay()
        with using_outbox(OTHER):
            charge.delay()
    assert stored() == [0, 1]


@pytest.mark.usefixtures("no_app_stays")
@pytest.mark.parametrize("origin", [OTHER, None])
def test_a_celery_task_works_for_the_outbox_of_its_caller(listed, origin, settings):
    from django_outbox.contrib.celery import OutboxCelery

    settings.OUTBOX = {**settings.OUTBOX, "CELERY": {"SEAL": False}}
    app = OutboxCelery("several", broker="memory://", set_as_current=False)

    @app.task(name="charge", shared=False)
    def charge():
        return current_outbox()

    with named(origin):
        charge.delay()
    call = json.loads(OutboxMessage.objects.using(origin).get().payload["call"])
    assert charge.apply(headers=call["headers"]).get() == origin
    assert current_outbox() is None


@pytest.mark.usefixtures("no_app_stays")
@pytest.mark.django_db(databases=["default", OTHER], transaction=True)
def test_a_celery_task_enqueues_in_the_database_of_its_own_transaction(listed, request):
    from django_outbox.contrib.celery import OutboxCelery

    @OutboxCelery("several", broker="memory://", set_as_current=False).task(shared=False)
    def announce():
        for alias in ("default", OTHER):
            transaction.atomic(using=alias)(event)()

    request.addfinalizer(empty_tables)
    announce.apply(headers={"outbox-database": OTHER}).get()
    assert stored() == [1, 1]


@pytest.mark.parametrize("recorded_in", [None, "default"])
def test_a_second_outbox_reacts_to_an_unknown_outcome_and_requeues_it(
    listed, settings, recorded_in
):
    settings.OUTBOX = {**settings.OUTBOX, **SETTINGS}
    seen = []

    def pay(message):
        seen.append(once_outside(message, lambda key: 1 / 0, using=recorded_in))

    def drain():
        with using_outbox(OTHER):
            Outbox().drain(allow_failures=True)

    with isolated_registry():
        options = {"max_attempts": 1, "on_give_up": lambda *_: seen.append(current_outbox())}
        consumer("order.#", name="pay", mode="seen", **options)(pay)
        enqueue("order.placed", {}, using=OTHER)
        drain()
        run("outbox_calls", "--consumer", "pay", "--took-effect", "--outcome", "7", "--requeue")
        drain()
    assert seen == [OTHER, 7]


def test_an_aggregate_in_another_database_is_refused(listed):
    group = Group.objects.using(OTHER).create(name="elsewhere")
    with pytest.raises(WrongDatabase):
        enqueue("order.placed", {}, aggregate=group)
    with pytest.raises(WrongDatabase):
        enqueue_many([Event("order.placed", {}, aggregate=group)])
    enqueue("order.placed", {}, aggregate=group, using="default")
    assert stored() == [1, 0]


def test_without_the_list_a_write_beside_the_transaction_is_refused_too():
    with transaction.atomic(using=OTHER):
        with pytest.raises(WrongDatabase, match="DATABASES"):
            enqueue("order.placed", {})
        assert stored() == [0, 0]
        enqueue("order.placed", {}, using="default")
    assert stored() == [1, 0]


def test_test_cases_requests_and_replicas_cause_no_alarm(listed, settings, monkeypatch):
    event()
    with transaction.atomic(), transaction.atomic(using=OTHER):
        event()
    settings.OUTBOX = {**settings.OUTBOX, "DATABASES": ["default"]}
    monkeypatch.setitem(connections[OTHER].settings_dict["TEST"], "MIRROR", "default")
    with transaction.atomic(using=OTHER):
        enqueue("order.placed", {}, aggregate=Group.objects.using(OTHER).create(name="copy"))
    assert stored() == [3, 0]


@pytest.mark.parametrize("write", [mail, django_task])
def test_a_task_or_mail_in_the_transactions_of_two_outboxes_must_name_one(listed, write):
    with transaction.atomic(), transaction.atomic(using=OTHER):
        with pytest.raises(WrongDatabase, match=f"using_outbox\\('{OTHER}'\\)"):
            write()
        assert stored() == [0, 0]
        for alias in ("default", OTHER):
            with using_outbox(alias):
                write()
    assert stored() == [1, 1]


@pytest.mark.parametrize("write", [mail, django_task])
def test_only_the_transaction_of_a_request_is_no_rival(listed, monkeypatch, write):
    monkeypatch.setitem(connections[OTHER].settings_dict, "ATOMIC_REQUESTS", True)
    with transaction.atomic(using=OTHER), transaction.atomic():
        write()
        with transaction.atomic(using=OTHER), pytest.raises(WrongDatabase):
            write()
    assert stored() == [1, 0]


@pytest.mark.django_db(databases=["default", OTHER], transaction=True)
def test_on_commit_causes_no_alarm_while_the_request_has_another_transaction(listed, monkeypatch):
    monkeypatch.setitem(connections[OTHER].settings_dict, "ATOMIC_REQUESTS", True)
    with transaction.atomic(using=OTHER), transaction.atomic():
        transaction.on_commit(mail)
    assert stored() == [1, 0]


def test_messages_join_the_transaction_of_the_handler(listed):
    def handler(message):
        assert current_outbox() == OTHER
        event()
        mail()

    process_once(Consumer(name="joins", handler=handler, database=OTHER), received())
    assert stored() == [0, 2]


def received():
    return Message(id=uuid7(), topic="order.placed", body=b"{}")


def write_elsewhere(message):
    Group.objects.using(OTHER).create(name=str(message.id))


def test_a_handlers_write_to_another_database_with_an_inbox_is_refused():
    def reads(message):
        Group.objects.using(OTHER).count()

    process_once("reads", received(), reads)
    with pytest.raises(UnsafeWrite, match=f"database='{OTHER}'"), transaction.atomic(using=OTHER):
        process_once("writes", received(), write_elsewhere)
    assert not Group.objects.using(OTHER).exists()


@pytest.mark.parametrize(
    "options", [{"database": OTHER}, {"database": "default"}, {"mode": Mode.SEEN}]
)
def test_a_consumer_that_names_its_database_or_has_no_transaction_may_write_there(options):
    process_once(Consumer(name="writes", handler=write_elsewhere, **options), received())
    assert Group.objects.using(OTHER).exists()


@pytest.mark.parametrize("options", [{"database": "default"}, {"mode": "seen"}, {}])
def test_on_give_up_may_write_where_its_consumer_may(settings, options):
    settings.OUTBOX = SETTINGS
    with isolated_registry():

        @consumer(
            "order.#",
            name="sms",
            max_attempts=1,
            on_give_up=transaction.atomic(OTHER)(lambda message, _: write_elsewhere(message)),
            **options,
        )
        def sms(message):
            raise ConnectionError

        send(1)
        consume()
    assert Group.objects.using(OTHER).exists() == bool(options)


def test_a_handler_may_fill_a_temporary_table_in_another_database():
    def fill(message):
        with connections[OTHER].cursor() as cursor:
            cursor.execute("CREATE TEMPORARY TABLE scratch (id int)")
            cursor.execute("INSERT INTO scratch VALUES (1)")
            cursor.execute("DROP TABLE scratch")

    assert process_once("fills", received(), fill).name == "HANDLED"


def test_a_handler_may_write_to_a_database_without_an_inbox(settings):
    class OnlyLogs:
        def allow_migrate(self, db, app_label, **hints):
            return db != OTHER or app_label == "auth"

    settings.DATABASE_ROUTERS = [OnlyLogs()]
    process_once("writes", received(), write_elsewhere)
    assert Group.objects.using(OTHER).exists()


def test_the_relay_task_publishes_from_each_outbox(listed):
    event()
    enqueue("order.placed", {}, using=OTHER)
    assert relay(5)["published"] == 2


def test_commands_cover_each_outbox_or_the_named_one(listed):
    message = dead_message()
    assert json.loads(run("outbox_stats", "--json"))["problems"][-1]["database"] == OTHER
    run("outbox_requeue", "--all", "--database", "default")
    assert OutboxMessage.objects.using(OTHER).get().status == Status.DEAD
    run("outbox_requeue", "--id", str(message.message_id))
    assert OutboxMessage.objects.using(OTHER).get().status == Status.PENDING
    run("outbox_pause", "--topic", "order.placed", "--reason", "repair")
    assert run("outbox_pause").count("repair") == 2


def test_without_the_list_the_status_names_the_other_database():
    assert json.loads(run("outbox_stats", "--json"))["left_out"] == [OTHER]


def test_health_and_metrics_cover_each_outbox(listed):
    from django_outbox.contrib.prometheus import OutboxCollector

    dead_message()
    view = HealthView.as_view(whole_flow=False, require_relay=False)
    [problem] = json.loads(view(RequestFactory().get("/")).content)["troubles"]
    assert (problem["code"], OTHER in problem["text"]) == ("dead", True)
    up = OutboxCollector().collect()[0]
    assert {it.labels["database"]: it.value for it in up.samples} == {"default": 1, OTHER: 1}


@pytest.mark.django_db(databases=["default", OTHER], transaction=True)
def test_an_operator_finds_and_requeues_a_message_in_the_admin(listed, settings, client):
    site, urls = AdminSite(), ModuleType("urls")
    admin.register(site)
    urls.urlpatterns = [path("admin/", site.urls)]
    settings.ROOT_URLCONF = urls
    message, root = dead_message(), "/admin/django_outbox/outboxmessage/"
    there = f"{root}in/{OTHER}/"
    assert "login" in client.get(there)["Location"]
    client.force_login(User.objects.create_superuser("operator"))

    assert f"In {OTHER}:" in client.get(f"{root}dashboard/").context["sentence"]
    assert client.get(f"{root}in/unknown/").status_code == 404
    page = client.post(f"{root}search/", {"text": message.message_id}, follow=True)
    assert page.redirect_chain[-1][0] == f"{there}{message.pk}/change/"
    assert f'action="{there}' in page.text
    for each in ("", "dashboard/", "consumers/", "dead-letters/"):
        assert client.get(there + each).status_code == 200
    confirmation = client.post(f"{there}act/requeue/", {"filters": "state=dead"})
    form = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', confirmation.text))
    form["reason"] = "fixed"
    assert client.post(f"{there}act/requeue/", form)["Location"].startswith(there)
    assert OutboxMessage.objects.using(OTHER).get().status == Status.PENDING


@pytest.mark.parametrize("wrong", ["default", ["nowhere"], [None]])
def test_a_wrong_list_is_named(settings, wrong):
    settings.OUTBOX = {"DATABASES": wrong}
    [(problem, _)] = settings_problems()
    assert "OUTBOX['DATABASES']" in problem


def test_rows_with_the_same_id_in_two_outboxes_have_their_own_history(listed, rf):
    here, there = enqueue("order.placed", {}), dead_message()
    here.pk, request = there.pk, rf.post("/")
    request.user = User.objects.create_user("operator")
    audit_rows(request, [there], "Requeue")
    assert (len(entries_of(here)), len(entries_of(there))) == (0, 1)


class WebhooksInDefault:
    def allow_migrate(self, db, app_label, **hints):
        return db == "default" if app_label == "django_outbox_webhooks" else None


@pytest.fixture
def without_webhook_tables(listed, settings, monkeypatch):
    settings.DATABASE_ROUTERS = [WebhooksInDefault()]
    settings.OUTBOX = {**settings.OUTBOX, "PUBLISHERS": {"default": {"BACKEND": publisher.BACKEND}}}
    for module in (capture, publisher):
        monkeypatch.setattr(module, "declared_events", lambda: {("order.placed", 1)})
    with connections[OTHER].cursor() as cursor:  # The test's rollback restores the tables.
        for model in apps.get_app_config("django_outbox_webhooks").get_models():
            cursor.execute(f"DROP TABLE IF EXISTS {model._meta.db_table}")


def test_a_database_without_webhook_tables_is_skipped(without_webhook_tables, monkeypatch):
    monkeypatch.setattr("django_outbox.operations.prune._aliases", lambda: [OTHER])
    with serving(OTHER):
        assert not needed_runners()["webhooks"](OTHER)
        assert registered_runners(OTHER) == []
        assert capture.capture([]) == []
    assert OTHER in json.loads(run("outbox_stats", "--json"))["databases"]
    run("outbox_prune", "--database", OTHER)
    with pytest.raises(CommandError, match="django_outbox_webhooks"):
        run("outbox_webhooks", "--once", "--database", OTHER)


def test_a_webhook_event_fails_visibly_without_webhook_tables(without_webhook_tables):
    other = Message(id=uuid7(), topic="stock.counted", body=b"{}")
    with serving(OTHER):
        webhook, plain = publisher.WebhookPublisher("default", {}).publish([received(), other])
        with pytest.raises(ImproperlyConfiguredOutbox, match="django_outbox_webhooks"):
            capture.capture([received()])
    assert (webhook.outcome.name, webhook.is_unroutable) == ("REJECTED", False)
    assert plain.is_unroutable


class OneDatabaseEach(OwnTables):
    """Both the tenants and their router."""

    def db_for_write(self, model, **hints):
        return OTHER if active.get() == "acme" else "default"


def many_events():
    enqueue_many([Event("order.placed", {})])


@pytest.mark.parametrize("write", [event, many_events, mail, django_task])
def test_only_its_tenant_writes_to_a_tenants_outbox(listed, settings, write):
    settings.OUTBOX_TENANTS = f"{__name__}.OneDatabaseEach"
    settings.DATABASE_ROUTERS = [OneDatabaseEach()]
    for name in (None, "beta"):
        with (
            tenant(name),
            using_outbox(OTHER),
            pytest.raises(WrongDatabase, match="Activate 'acme'"),
        ):
            write()
    with tenant("acme"), using_outbox(OTHER):
        write()
    with using_outbox("default"):
        write()
    assert stored() == [1, 1]
    message = OutboxMessage.objects.using(OTHER).get()
    assert message.headers[TENANT_HEADER] == "acme"
    forget_recipient("b@example.com")


def take_down(patches):
    def refuse(self, *args):
        with self.wrap_database_errors:
            raise self.Database.OperationalError("down")

    patches.setattr(type(connections[OTHER]), "_cursor", refuse)


@pytest.mark.django_db(databases=["default", OTHER], transaction=True)
def test_the_main_dashboard_names_a_database_that_is_down(listed, settings, client, monkeypatch):
    site, urls = AdminSite(), ModuleType("urls")
    admin.register(site)
    urls.urlpatterns = [path("admin/", site.urls)]
    settings.ROOT_URLCONF = urls
    client.force_login(watcher := User.objects.create_superuser("watcher"))
    with monkeypatch.context() as patches:
        take_down(patches)
        link = re.search(r'href="([^"]*/dashboard/)"', client.get("/admin/").text)[1]
        assert f"'{OTHER}' cannot be read" in client.get(link).context["sentence"]
        assert client.get(link.replace("dashboard", "consumers")).status_code == 200
    watcher.delete()


def test_the_key_commands_name_the_database_that_is_down(listed, monkeypatch):
    with monkeypatch.context() as patches:
        take_down(patches)
        with (
            pytest.raises(CommandError, match=f"database '{OTHER}' is"),
            database_errors_in_words(),
        ):
            stored()


def test_a_received_event_is_replayed_in_the_outbox_that_has_it(settings):
    settings.OUTBOX = {**SETTINGS, "DATABASES": ["default", OTHER]}
    deliveries = Delivery.objects.using(OTHER)
    with isolated_registry():
        consumer("order.*", name="ledger")(lambda message: None)
        with serving(OTHER):
            store_consumers()
            receive(foreign())
        for options in ((), ("--consumer", "ledger", "--force")):
            deliveries.update(status="dead")
            call_command("outbox_replay", "--all", *options, stdout=StringIO())
            assert deliveries.get().status == "pending"
    assert stored() == [0, 1]


def test_the_state_of_a_message_is_read_from_its_own_database(listed):
    row = OutboxMessage.objects.using(OTHER).create(message_id=uuid7(), topic="a.b", payload={})
    out = StringIO()
    call_command("outbox_stats", id=row.message_id, stdout=out)
    assert f"outbox in {OTHER}: due" in out.getvalue()
    with pytest.raises(CommandError, match="No message has"):
        call_command("outbox_stats", id=row.message_id, database="default")
