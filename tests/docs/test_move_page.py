"""The page for those who come from another outbox, followed in projects that have one, with rows waiting."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest
from pika.exceptions import ChannelClosedByBroker

from tests.support.children import python_path
from tests.support.pages import Reader, section, set_up
from tests.support.pypi import DJANGO_CELERY_OUTBOX, pypi_packages
from tests.support.rabbitmq import Broker, Node
from tests.support.small_project import own_database
from tests.support.threads import wait_until

PAGE = "howto/move-from-another-outbox.md"
SET_UP = f"```{{code-block}} python\n:caption: shop/settings.py (at the end)\n\n{set_up()}```\n"
#: One of them brings a package of the name ``tests``.
DJANGO_OUTBOX_PATTERN = (
    "django-outbox-pattern==3.2.1",
    "docopt==0.6.2",
    "request-id-django-log==0.2.0",
    "stomp.py==8.2.0",
    "websocket-client==1.9.2",
)

pytestmark = pytest.mark.thorough


@pytest.fixture
def database_url(django_db_blocker: pytest.FixtureRequest) -> Iterator[str]:
    with django_db_blocker.unblock(), own_database("postgresql") as url:
        yield url


PROJECT = """
```console
$ python -m django startproject shop .
```
```{code-block} python
:caption: shop/settings.py (at the end)

import environ

env = environ.Env()
DATABASES = {"default": env.db_url("DATABASE_URL")}
INSTALLED_APPS += ["shop"]
```
"""

RELAY = """
```console
$ python manage.py outbox_relay --once
```
"""

CALLS = """
```{code-block} python
:caption: shop/settings.py (at the end)

INSTALLED_APPS += ["django_celery_outbox"]
CELERY_OUTBOX_APP = "shop.celery.app"
CELERY_BROKER_URL = env("BROKER_URL")
CELERY_TASK_DEFAULT_QUEUE = env("QUEUE")
```
```{code-block} python
:caption: shop/__init__.py

from shop.celery import app as celery_app
```
```{code-block} python
:caption: shop/celery.py

from django_celery_outbox import OutboxCelery

app = OutboxCelery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
```
```{code-block} python
:caption: shop/tasks.py

from celery import shared_task
from django.db import transaction


@shared_task(ignore_result=True)
def charge(number): ...


@transaction.atomic
def order(one, another):
    charge.delay(one)
    charge.delay_on_commit(another)
```
```console
$ python manage.py migrate
```
"""

CALL = """
```console
$ python manage.py shell -c "from shop.tasks import order; order(%d, %d)"
```
"""


@pytest.mark.full
def test_calls_of_tasks_that_wait_in_django_celery_outbox_arrive_once(
    tmp_path: Path, database_url: str, rabbitmq: Broker
) -> None:
    queue = f"calls.{uuid4().hex[:8]}"
    reader = Reader(
        tmp_path,
        {
            "DJANGO_SETTINGS_MODULE": "shop.settings",
            "DATABASE_URL": database_url,
            "BROKER_URL": rabbitmq.url,
            "QUEUE": queue,
            "DD_DOGSTATSD_DISABLE": "true",
            "PYTHONPATH": python_path(pypi_packages(*DJANGO_CELERY_OUTBOX)),
        },
    )
    reader.do(PROJECT + CALLS + CALL % (1, 2))
    page, _, end = section(PAGE, "From django-celery-outbox").partition(
        "When `celery_outbox_stats`"
    )
    reader.do(SET_UP + page + CALL % (3, 4))
    waiting = "SELECT count(*) FROM celery_outbox"
    with psycopg.connect(database_url, autocommit=True) as database:
        assert database.execute(waiting).fetchone() == (2,)
        with reader.running("python manage.py celery_outbox_relay"):
            wait_until(lambda: database.execute(waiting).fetchone() == (0,), "it is empty")
    reader.do(end + RELAY)
    arguments = [json.loads(body)[0] for _, body in rabbitmq.take(queue)]
    assert sorted(arguments) == [[1], [2], [3], [4]]


EVENTS = """
```{code-block} python
:caption: shop/settings.py (at the end)

INSTALLED_APPS += ["django_outbox_pattern"]
DJANGO_OUTBOX_PATTERN = {"DEFAULT_STOMP_HOST_AND_PORTS": [("127.0.0.1", env.int("STOMP_PORT"))]}
```
```{code-block} python
:caption: shop/models.py

from django.db import models
from django_outbox_pattern.decorators import Config, publish


@publish([Config(destination="/topic/purchase.placed")])
class Order(models.Model):
    number = models.CharField(max_length=20)
```
```{code-block} python
:caption: shop/callbacks.py

from django.db import transaction


def ship(payload):
    with transaction.atomic():
        payload.save()
```
```console
$ python manage.py makemigrations shop
$ python manage.py migrate
```
"""

ORDER = """
```console
$ python manage.py shell -c "from shop.models import Order; Order(number='%s').save()"
```
"""


def has_queue(broker: Broker, name: str) -> bool:
    try:
        broker.count(name)
    except ChannelClosedByBroker:
        return False
    return True


@pytest.mark.full
def test_events_that_wait_in_django_outbox_pattern_are_taken_over_and_reach_its_consumers(
    tmp_path: Path, database_url: str, rabbitmq_node: Node
) -> None:
    reader = Reader(
        tmp_path,
        {
            "DJANGO_SETTINGS_MODULE": "shop.settings",
            "DATABASE_URL": database_url,
            "BROKER_URL": rabbitmq_node.broker.url,
            "STOMP_PORT": str(rabbitmq_node.stomp_port),
            "PYTHONPATH": python_path(pypi_packages(*DJANGO_OUTBOX_PATTERN)),
        },
    )
    reader.do(PROJECT + EVENTS + ORDER % "A-1" + ORDER % "A-2")
    subscribe = "python manage.py subscribe shop.callbacks.ship /topic/purchase.placed shipping"
    with (
        psycopg.connect(database_url, autocommit=True) as database,
        reader.running(subscribe),
    ):
        wait_until(lambda: has_queue(rabbitmq_node.broker, "shipping"), "it listens")
        reader.do(SET_UP + section(PAGE, "From django-outbox-pattern, or a table of your own"))
        reader.do(ORDER % "A-3" + RELAY)
        sent = "SELECT count(*) FROM django_outbox_outboxmessage WHERE message_id::text IN (SELECT msg_id FROM received)"
        wait_until(lambda: database.execute(sent).fetchone() == (3,), "all have arrived")
        assert database.execute("SELECT count(*) FROM received").fetchone() == (3,)
