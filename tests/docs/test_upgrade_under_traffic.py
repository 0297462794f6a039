"""The upgrade from the previous release, while its web process keeps committing events."""

from uuid import uuid4

import pytest

from tests.support import services
from tests.support.busy_shop import Deployment, busy_shop
from tests.support.previous_release import OLDER_RELEASE, RELEASE, ROOT, commands, shared_release

# Each test starts many processes one after another, which takes long on a busy machine.
pytestmark = [pytest.mark.thorough, pytest.mark.timeout(1200)]

DATABASE_TRANSPORT = """
OUTBOX = {"PUBLISHERS": {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}}}
"""
RABBITMQ = """
OUTBOX = {
    "SOURCE": "/django",
    "PUBLISHERS": {"default": {
        "BACKEND": "django_outbox.publishers.rabbitmq.RabbitMQPublisher",
        "URL": env("BROKER"), "EXCHANGE": env("QUEUE"),
    }},
    "TOPOLOGY": {"QUEUES": {env("QUEUE"): {"CONSUMERS": ["ledger"], "RETRY_DELAYS": [1]}}},
}
if env.bool("UPGRADED", False):  # The changelog's step.
    OUTBOX["TOPOLOGY"]["QUEUES"][env("QUEUE")]["NEEDS_ORDER"] = False
"""
CONSUMERS = """
from django_outbox.consumers import consumer
from shop.booking import book

consumer("invoice.*", name="ledger")(book)
"""

# With STEP 0, these three files are the Celery set-up that 0.3.0 documented, except that beat and the
# retries are quicker. Step 1 adds APP, as the changelog says. Steps 2 to 4 are those of "Move to the
# database transport", and end in the recommended set-up.
CELERY_SETTINGS = """
STEP, QUEUE = env.int("STEP"), env("QUEUE")
CELERY_BROKER_URL = env("BROKER")
CELERY_TASK_DEFAULT_QUEUE = f"{QUEUE}-default"
CELERY_WORKER_ENABLE_REMOTE_CONTROL = False  # Other tests' workers may use the same virtual host.

OUTBOX = {"SOURCE": "/django", "CONSUMERS": {"DEAD_LETTERS_IN": "table"}}
if STEP >= 1:
    OUTBOX["CELERY"] = {"APP": "shop.celery:app"}
if STEP < 3:
    OUTBOX["PUBLISHERS"] = {"default": {
        "BACKEND": "django_outbox.publishers.celery.CeleryPublisher",
        "APP": "shop.celery:app", "QUEUE": QUEUE,
        "TASKS": {"invoice.*": "ledger.book_invoice"},
    }}
if STEP < 4 and CELERY_BROKER_URL.startswith("amqp"):
    OUTBOX["TOPOLOGY"] = {
        "URL": CELERY_BROKER_URL, "QUEUES": {QUEUE: {"TYPE": "classic", "RETRY_DELAYS": [1]}},
    }
"""
CELERY_APP = """
from celery import Celery
from django.conf import settings
from django_outbox.contrib import celery as outbox

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()

if settings.STEP < 4:
    outbox.add_consumer_queue(app, settings.QUEUE)
if settings.STEP >= 1:
    outbox.add_periodic_tasks(app)
else:
    app.add_periodic_task(1, app.signature("django_outbox.tasks.relay", [0.8]), expires=30)
    app.add_periodic_task(600, app.signature("django_outbox.tasks.prune", [20]), expires=600)
"""
CELERY_TASKS = """
from celery import Task, shared_task
from django.conf import settings
from shop.booking import book

try:
    from django_outbox.contrib.celery import ConsumerMixin
except ImportError:  # 0.3.0
    from django_outbox.consumers.celery import ConsumerMixin

class EventTask(ConsumerMixin, Task): ...

options = {"topics": ["invoice.*"]} if settings.STEP >= 2 else {}

@shared_task(base=EventTask, bind=True, name="ledger.book_invoice", **options)
def book_invoice(self, message):
    book(message)
"""
BOOKING_IN_A_TASK = """
from types import SimpleNamespace
from shop import booking

@shared_task(atomic=True, autoretry_for=[RuntimeError], default_retry_delay=1)
def book_later(payload):
    booking.book(SimpleNamespace(payload=payload))

def book(message):
    book_later.delay(dict(message.payload))
"""
ISSUING_WITH_CALLS = """
from django_outbox import enqueue
from shop.tasks import book_later

def issue(payload, customer):
    if payload["number"] % 2:
        book_later.delay(payload)
    else:
        enqueue("invoice.issued", payload, aggregate=customer)
"""
MIGRATIONS = "SELECT count(*) FROM django_migrations"


@pytest.fixture
def vendor():
    return "postgresql"


@pytest.fixture
def commit():
    return RELEASE


@pytest.fixture
def release(commit, tmp_path_factory):
    return shared_release(tmp_path_factory, commit)


@pytest.fixture
def shop(vendor, tmp_path, django_db_blocker):
    if vendor == "postgresql":
        services.require(services.POSTGRESQL_URL, "PostgreSQL")
    else:
        services.require(services.MYSQL_URL, "MariaDB")
    with django_db_blocker.unblock(), busy_shop(tmp_path / "project", vendor) as shop:
        yield shop


def install_celery(shop, broker_url, release, step=0, settings="", tasks=""):
    """Start the release with a Celery worker and beat."""
    shop.configure(CELERY_SETTINGS + settings)
    shop.project.write("shop/celery.py", CELERY_APP)
    shop.project.write("shop/tasks.py", CELERY_TASKS + tasks)
    shop.project.write("shop/__init__.py", "from shop.celery import app as celery_app")
    shop.project.env |= {"BROKER": broker_url, "QUEUE": f"ledger-{uuid4().hex[:8]}"}
    celery = ["celery", "-A", "shop"]
    shop.commands["worker"] = [*celery, "worker", "--concurrency=2", "--without-mingle"]
    shop.commands["worker"] += ["--without-gossip"]
    shop.commands["beat"] = [*celery, "beat", "--scheduler=celery.beat:Scheduler"]
    topology = ["$ outbox_topology"] if step < 4 and broker_url.startswith("amqp") else []
    shop.install(Deployment("old", release, {"STEP": str(step)}), *topology)


def upgrade(shop):
    shop.upgrade(Deployment("new", ROOT), *commands("Upgrade"))


@pytest.mark.parametrize("vendor", ["postgresql", pytest.param("mysql", marks=pytest.mark.deep)])
def test_the_database_transport_handles_each_event_once_and_in_order(shop, release):
    shop.configure(DATABASE_TRANSPORT)
    shop.project.write("shop/consumers.py", CONSUMERS)
    shop.commands["worker"] = ["django", "outbox_consume", "--relay"]
    shop.install(Deployment("old", release))

    upgrade(shop)

    shop.assert_booked_once()
    shop.assert_booked_in_order()


@pytest.mark.full
@pytest.mark.parametrize(
    "broker", ["redis_server", pytest.param("rabbitmq", marks=pytest.mark.deep)]
)
def test_migrate_is_refused_until_the_celery_worker_has_stopped(broker, request, shop, release):
    install_celery(shop, request.getfixturevalue(broker).url, release, step=4)
    applied = shop.query(MIGRATIONS)
    assert "UpgradeRefused" in shop.run(Deployment("new", ROOT), "$ migrate", fails=True)
    assert shop.query(MIGRATIONS) == applied

    upgrade(shop)

    shop.assert_booked_once()
    shop.assert_booked_in_order()
    # A tick would cover up for an old wake-up that the new release cannot run.
    log = (shop.project.directory / "new worker.log").read_text()
    assert "raised unexpected" not in log
    assert "unregistered task" not in log


@pytest.mark.parametrize(
    ("broker", "vendor"),
    [
        pytest.param("redis_server", "postgresql", marks=pytest.mark.full),
        pytest.param("rabbitmq", "mysql", marks=pytest.mark.deep),
    ],
)
def test_each_durable_call_runs_once(broker, request, shop, release):
    url = request.getfixturevalue(broker).url
    shop.project.write("shop/issuing.py", ISSUING_WITH_CALLS)
    install_celery(shop, url, release, 4, 'OUTBOX["CELERY"]["DURABLE"] = ["#"]', BOOKING_IN_A_TASK)

    upgrade(shop)

    shop.assert_booked_once()
    calls = "SELECT DISTINCT status FROM django_outbox_delivery WHERE topic LIKE 'durable-task.%'"
    shop.wait(lambda: shop.query(calls) == [("done",)], "all calls are done")


@pytest.mark.full
def test_outbox_consume_on_rabbitmq_handles_each_event_once(rabbitmq, shop, release):
    queue = f"ledger-{uuid4().hex[:8]}"
    shop.configure(RABBITMQ)
    shop.project.write("shop/consumers.py", CONSUMERS)
    shop.project.env |= {"BROKER": rabbitmq.url, "QUEUE": queue}
    shop.commands["relay"] = ["django", "outbox_relay"]
    shop.commands["worker"] = ["django", "outbox_consume", "--queue", queue]
    shop.install(Deployment("old", release), "$ outbox_topology")

    shop.upgrade(Deployment("new", ROOT, {"UPGRADED": "1"}), *commands("Upgrade"))

    shop.assert_booked_once()


@pytest.mark.full
@pytest.mark.parametrize("commit", [OLDER_RELEASE])
def test_the_celery_set_up_of_an_older_release_is_stopped_and_upgraded(rabbitmq, shop, release):
    install_celery(shop, rabbitmq.url, release)

    new = Deployment("new", ROOT, {"STEP": "1"})
    shop.upgrade(new, *commands("Upgrade"), keeps_producer=False)

    shop.assert_booked_once()


@pytest.mark.deep
@pytest.mark.parametrize("broker", ["rabbitmq", "redis_server"])
def test_the_move_from_celery_publisher_and_back_handles_each_event_once(
    broker, request, shop, release
):
    def step(number, name="step"):
        return Deployment(f"{name} {number}", ROOT, {"STEP": str(number)})

    install_celery(shop, request.getfixturevalue(broker).url, release)
    shop.upgrade(step(1), *commands("Upgrade"))
    shop.deploy(step(2))
    shop.run(step(3), "$ migrate")
    shop.deploy(step(3))
    shop.catch_up()  # The broker's queues are empty now.
    shop.deploy(step(4))

    shop.deploy(step(3, "back to"))
    shop.catch_up()
    shop.assert_booked_in_order(issued_by="step 4")
    for number in (2, 1):
        shop.deploy(step(number, "back to"))

    shop.assert_booked_once()
