"""What ``SEND_TO``, ``RECEIVE_FROM`` and ``KEYRINGS_FROM_ENV`` imply, and what they refuse."""

import re
import sys
from ast import literal_eval
from io import StringIO
from itertools import combinations_with_replacement, product
from types import SimpleNamespace

import pytest
from celery import Celery
from django.core.management import call_command

from django_outbox import conf
from django_outbox.brokers.celery.events import checks as event_checks
from django_outbox.brokers.celery.events.publisher import CeleryOptions, address_of
from django_outbox.brokers.celery.events.queues import add_received_queues
from django_outbox.brokers.celery.task import ConsumerTask
from django_outbox.brokers.celery.wakeups.checks import check_set_up
from django_outbox.brokers.rabbitmq.topology import configured_connection, topology
from django_outbox.checks.send_to import check_consumers
from django_outbox.checks.settings import check_routes, check_task_backend
from django_outbox.encryption import conf as encryption
from django_outbox.encryption.exceptions import KeyringError
from django_outbox.messages.routing import DJANGO_TASKS, matches
from tests.support.pages import section
from tests.support.small_project import SETTINGS, small_project

pytestmark = pytest.mark.slow


APP = f"{__name__}:shop"
SEND_TO = {"invoices": {"invoice.*": "ledger.book"}}
LOCAL = {"BACKEND": conf.LOCAL_PUBLISHER}
KEY = "q1Zb0mUu3kq8gJm2yV7xR5cTnH4eWfLd9sAoP6iKjXE="


@pytest.fixture
def app(monkeypatch):
    app = Celery("shop", broker="amqp://127.0.0.1:1/shop", set_as_current=False, fixups=[])
    monkeypatch.setattr(sys.modules[__name__], "shop", app, raising=False)
    return app


@pytest.fixture
def configure(settings, app):
    def configure(celery, **others):
        settings.OUTBOX = {"CELERY": {"APP": APP, **celery}, **others}

    return configure


def publishers_of(topic):
    return list(conf.outbox_settings().routes.route_for(topic).publishers)


def test_a_sender_routes_only_its_topics_and_owns_no_queue(configure):
    configure({"SEND_TO": SEND_TO})
    assert publishers_of("invoice.issued") == ["invoices"]
    assert publishers_of("order.placed") == ["default"]
    assert conf.outbox_settings().consumers.dead_letters_in == "broker"
    call_command("outbox_topology", stdout=(output := StringIO()))
    assert "in the project that receives" in output.getvalue()


def test_every_queue_gets_exactly_the_topics_that_it_names(configure):
    patterns = ["#", "a.*", "a.b", "*.b", "a.#", "#.b", "#.c.#"]
    topics = [".".join(words) for size in (1, 2, 3, 4) for words in product("abc", repeat=size)]
    for chosen in combinations_with_replacement(patterns, 3):
        queues = dict(zip("xyz", chosen, strict=True))
        configure({"SEND_TO": {queue: {pattern: "task"} for queue, pattern in queues.items()}})
        assert not list(check_routes())
        for topic in topics:
            wanted = [queue for queue, pattern in queues.items() if matches(pattern, topic)]
            assert publishers_of(topic) == (wanted or ["default"])


def test_the_manuals_route_replaces_two_queues_of_send_to(configure):
    send_to = {"receipts": {"receipt.*": "ledger.book"}, "audit": {"receipt.*": "audit.record"}}
    topics = ["receipt.issued", "order.placed"]
    configure({"SEND_TO": send_to})
    before = [publishers_of(topic) for topic in topics]
    text = section("howto/celery-publisher.md", "Configure each part yourself")
    [route] = re.findall(r'`(\("receipt.+?\))`', text)

    celery = {"BACKEND": "django_outbox.publishers.celery.CeleryPublisher", "APP": APP}
    publishers = {name: celery | {"QUEUE": name, "TASKS": send_to[name]} for name in send_to}
    configure({}, PUBLISHERS=publishers, ROUTES=[literal_eval(route), ("#", {})])
    assert [publishers_of(topic) for topic in topics] == before
    assert before == [["receipts", "audit"], ["default"]]


def test_a_written_route_keeps_its_options_and_gains_the_queues(configure):
    both = ["invoices", "archive"]
    routes = [("invoice.paid", {"on_dead": "block"}), ("invoice.*", {"publisher": "invoices"})]
    configure({"SEND_TO": dict.fromkeys(both, SEND_TO["invoices"])}, ROUTES=routes)
    assert publishers_of("invoice.issued") == publishers_of("invoice.paid") == both
    assert conf.outbox_settings().routes.route_for("invoice.paid").on_dead == "block"
    assert not list(check_routes())


def test_another_broker_keeps_its_topics_and_debezium_is_refused(configure):
    broker = {"default": {"BACKEND": "django_outbox.publishers.rabbitmq.RabbitMQPublisher"}}
    configure({"SEND_TO": SEND_TO}, PUBLISHERS=broker)
    assert publishers_of("invoice.paid") == ["default", "invoices"]
    configure({"SEND_TO": SEND_TO}, PUBLISHERS=broker, ROUTES=[("#", {"published_by": "debezium"})])
    assert "which Debezium publishes" in conf.settings_problems()[0][0]


def test_a_wildcard_does_not_send_django_tasks_away(configure):
    configure({"SEND_TO": {"audit": {"#": "audit.record"}}})
    assert publishers_of(f"{DJANGO_TASKS}.default.report") == ["default"]
    assert not list(check_task_backend())


@pytest.mark.parametrize("topic", ["parcel.*", "parcel.sent", "*.sent", "#"])
@pytest.mark.parametrize("has_own_task", [False, True])
def test_a_consumer_of_the_local_publisher_is_refused_until_the_hint_is_pasted(
    configure, settings, app, topic, has_own_task
):
    def handle(message):
        pass

    app.task(handle, base=ConsumerTask, name="local", topics=[topic], shared=False)
    if has_own_task:
        app.task(handle, base=ConsumerTask, name="ship", topics=["parcel.*"], shared=False)
    configure({"SEND_TO": {"parcels": {"parcel.*": "ship"}}})
    assert not list(check_consumers())
    configure({"SEND_TO": {"parcels": {"parcel.*": "ship"}}}, PUBLISHERS={"default": LOCAL})
    [error] = check_consumers()
    assert error.id == "django_outbox.E217"
    assert "'local'" in error.msg

    edited = dict(settings.OUTBOX)
    exec(error.hint.split("migrate: ")[1], {"OUTBOX": edited})
    settings.OUTBOX = edited
    assert publishers_of("parcel.sent") == ["parcels", "default"]
    remaining = [each.id for each in (*check_consumers(), *check_routes())]
    assert remaining == (["django_outbox.E218"] if has_own_task else [])


@pytest.mark.parametrize(
    ("send_to", "topics", "expected"),
    [
        ({"q": {"invoice.*": "book", "invoice.paid": "pay"}}, [], ["django_outbox.E191"]),
        ({"q": {"invoice.paid": "pay", "invoice.*": "book"}}, ["invoice.paid"], []),
        ({"q": {"ledger.book": "invoice.*"}}, [], ["django_outbox.E350"]),
        ({"q": {"ledger.book": "#"}}, [], ["django_outbox.E350"]),
        ({"q": {"ledger.book": "invoice.paid"}}, ["invoice.paid"], ["django_outbox.W352"]),
        ({"invoice.*": {"q": "ledger.book"}}, [], ["django_outbox.E350"]),
        ({"q": {"invoice.paid": "invoice.paid"}}, ["invoice.paid"], []),
        ({"q": {"*": "book"}}, [], ["django_outbox.W351"]),
        ({"q": {"*": "book"}}, ["ping", "invoice.paid"], ["django_outbox.W351"]),
        ({"q": {"*": "book"}}, ["ping"], []),
        ({"q": {"invoice.*": "book"}}, ["invoice.line.added"], ["django_outbox.W352"]),
        ({"q": {"invoices.#": "book"}}, ["invoice.paid"], ["django_outbox.W352"]),
        ({"q": {"invoice.isued": "book"}}, ["invoice.issued"], ["django_outbox.W352"]),
        ({"q": {"parcel.*": "ship", "invoice.sent": "book"}}, ["invoice.paid"], []),
        ({"q": {"#": "book"}}, ["invoice.paid"], []),
        ({"invoice.*": ["q"]}, [], ["django_outbox.E350"]),
        ({"q": ["*"]}, [], ["django_outbox.W351"]),
        ({"q": ["invoices.#"]}, ["invoice.paid"], ["django_outbox.W352"]),
        ({"q": ["invoice.*", "invoice.paid"]}, ["invoice.paid"], []),
    ],
)
def test_an_entry_that_misses_its_events_is_reported_without_deploy(
    configure, monkeypatch, run_checks, send_to, topics, expected
):
    declared = [SimpleNamespace(topic=each) for each in topics]
    monkeypatch.setattr(event_checks, "all_event_types", lambda: declared)
    configure({"SEND_TO": send_to})
    found = [each for each in run_checks() if "SEND_TO" in each.msg]
    assert [each.id for each in found] == expected
    assert all(each.is_serious() == (".E" in each.id) for each in found)


def test_a_hidden_entry_is_no_problem_for_a_task_that_gets_deliveries(configure, app):
    def pay(message):
        pass

    app.task(pay, base=ConsumerTask, name="pay", topics=["invoice.paid"], shared=False)
    configure({"SEND_TO": {"q": {"invoice.*": "book", "invoice.paid": "pay"}}})
    assert not list(event_checks.check_publishers())


def test_the_default_publisher_is_added_only_for_a_written_route(configure):
    configure({}, PUBLISHERS={"other": LOCAL}, ROUTES=[("#", {"publisher": "other"})])
    assert "default" not in conf.outbox_settings().publishers
    configure({}, PUBLISHERS={"other": LOCAL}, ROUTES=[("#", {})])
    assert conf.outbox_settings().publishers["default"].backend == conf.DATABASE_PUBLISHER


@pytest.mark.parametrize(
    ("celery", "others", "words"),
    [
        ({"SEND_TO": ["invoices"]}, {}, "an entry for each queue"),
        ({"SEND_TO": {"invoice.*": "ledger.book"}}, {}, "whose value must be a dict"),
        ({"SEND_TO": {"invoices": {"invoice.*": None}}}, {}, "task name"),
        ({"SEND_TO": {"invoices": []}}, {}, "cannot be empty"),
        ({"SEND_TO": {"invoices": ["invoice..paid"]}}, {}, "is wrong"),
        ({"SEND_TO": {"": {"#": "book"}}}, {}, "invalid queue name"),
        ({"SEND_TO": {"default": {"#": "book"}}}, {}, "already exists"),
        ({"SEND_TO": SEND_TO | {"a" * 101: {"invoice.paid": "keep"}}}, {}, "too long"),
        ({"SEND_TO": SEND_TO, "APP": ""}, {}, "need OUTBOX['CELERY']['APP']"),
        ({"RECEIVE_FROM": "invoices"}, {}, "list of queue names"),
        ({"RECEIVE_FROM": ["amq.x"]}, {}, "invalid queue name"),
        ({}, {"PUBLISHERS": {"other": LOCAL}}, "not in OUTBOX['PUBLISHERS']"),
    ],
)
def test_a_mistake_is_named(configure, celery, others, words):
    configure(celery, **others)
    [(problem, _)] = conf.settings_problems()
    assert words in problem


@pytest.mark.parametrize("celery", [{"SEND_TO": SEND_TO}, {"RECEIVE_FROM": ["invoices"]}])
def test_the_default_queue_is_refused_for_events(configure, app, celery):
    app.conf.task_default_queue = "invoices"
    configure(celery)
    assert "django_outbox.E216" in [each.id for each in check_set_up()]


def test_publishing_does_not_add_the_queue_to_the_sending_app(configure, app):
    configure({"SEND_TO": SEND_TO})
    address = address_of(CeleryOptions({}, queue="invoices"), app, "ledger.book", "invoice.paid")
    assert address.routing_key == "invoices"
    assert list(app.amqp.queues) == ["celery"]


def test_the_senders_own_routing_does_not_divert_an_event(configure, app):
    app.conf.task_create_missing_queues = False
    app.conf.task_routes = {"*": {"exchange": "tasks", "routing_key": "all"}}
    configure({"SEND_TO": SEND_TO})
    address = address_of(CeleryOptions({}, queue="invoices"), app, "ledger.book", "invoice.paid")
    assert (address.exchange, address.routing_key) == ("", "invoices")


@pytest.mark.parametrize(
    ("broker", "kinds"), [("amqp://127.0.0.1:1/shop", ["quorum"]), ("memory://", [])]
)
def test_a_receiver_reads_its_queue_and_keeps_the_dead_letters(configure, app, broker, kinds):
    app.conf.broker_url = broker
    configure({"RECEIVE_FROM": ["invoices"]})
    add_received_queues()
    assert list(app.amqp.queues) == ["celery", "invoices"]
    assert [queue.kind for queue in topology().queues] == kinds
    assert conf.outbox_settings().consumers.dead_letters_in == "table"


def test_written_settings_override_those_that_a_receiver_implies(configure):
    configure(
        {"RECEIVE_FROM": ["invoices"]},
        TOPOLOGY={"URL": "amqp://127.0.0.1:2/", "QUEUES": {"invoices": {"TYPE": "classic"}}},
        CONSUMERS={"DEAD_LETTERS_IN": "broker"},
    )
    assert topology().queue_of("invoices").kind == "classic"
    assert configured_connection().addresses[0].port == 2
    assert conf.outbox_settings().consumers.dead_letters_in == "broker"


@pytest.mark.parametrize("keyrings", [{}, {"default": None}])
def test_a_missing_variable_is_an_empty_keyring(settings, monkeypatch, keyrings):
    monkeypatch.delenv("OUTBOX_KEYRING", raising=False)
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS_FROM_ENV": True, "KEYRINGS": keyrings}
    with pytest.raises(KeyringError, match="OUTBOX_KEYRING is empty or not set") as raised:
        encryption.keyring_if_configured()
    assert raised.value.cause == "empty"


INDEXED_EVENT = """
from django_outbox.event_types import event_type

@event_type("a", index_by="/a")
class A:
    schema = {"properties": {"a": {"type": "string", "x-gdpr-sensitive": True}}}
"""


@pytest.mark.parametrize(
    "declaration",
    [
        "from django_outbox.encryption import BlindIndexField; BlindIndexField('a')",
        INDEXED_EVENT,
    ],
    ids=["field", "event type"],
)
def test_the_index_variable_is_required_only_with_an_index(tmp_path, declaration):
    load = "from django_outbox.encryption import load_keyrings; load_keyrings()"
    with small_project(tmp_path, "sqlite") as project:
        project.write("settings.py", SETTINGS + "OUTBOX_ENCRYPTION = {'KEYRINGS_FROM_ENV': True}")
        project.env |= {"OUTBOX_KEYRING": f"a:primary:{KEY}", "OUTBOX_INDEX_KEYRING": ""}
        steps = ["$ migrate", "$ outbox_keys status", load, "print('loaded')", declaration]
        printed = project.run(*steps, "$ check", load, fails=True)
    without_index, _, with_index = printed.partition("loaded\n")
    assert "OUTBOX_INDEX_KEYRING" not in without_index
    assert "W002) Keyring index" in with_index
    assert "OUTBOX_INDEX_KEYRING is empty" in with_index.splitlines()[-1]


def test_the_keyring_subjects_comes_from_its_variable_if_the_project_erases(settings, monkeypatch):
    monkeypatch.delenv("OUTBOX_SUBJECTS_KEYRING", raising=False)
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS_FROM_ENV": True}
    assert not encryption.has_subjects_keyring()
    # A process that lacks the variable must not act as if nobody could have been erased.
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS_FROM_ENV": True, "ERASURE_JOURNAL": "default"}
    assert encryption.has_subjects_keyring()
    with pytest.raises(KeyringError, match="OUTBOX_SUBJECTS_KEYRING is empty"):
        encryption.keyring("subjects")
    monkeypatch.setenv("OUTBOX_SUBJECTS_KEYRING", f"variable:primary:{KEY}")
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS_FROM_ENV": True}
    assert list(encryption.keyring("subjects").keys) == ["variable"]
    listed = {"subjects": f"listed:primary:{KEY}"}
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS_FROM_ENV": True, "KEYRINGS": listed}
    assert list(encryption.keyring("subjects").keys) == ["listed"]


def test_a_variable_is_read_only_on_request_and_for_an_unlisted_keyring(settings, monkeypatch):
    monkeypatch.setenv("OUTBOX_KEYRING", f"variable:primary:{KEY}")
    settings.OUTBOX_ENCRYPTION = {}
    assert encryption.keyring_if_configured() is None
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS_FROM_ENV": True}
    assert list(encryption.keyring().keys) == ["variable"]
    listed = {"default": f"listed:primary:{KEY}"}
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS_FROM_ENV": True, "KEYRINGS": listed}
    assert list(encryption.keyring().keys) == ["listed"]
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS_FROM_ENV": "MY_KEYS"}
    [(problem, _)] = encryption.settings_problems()
    assert "True or False" in problem
