"""A chord whose counter Redis has lost is reported. These are also canaries for Celery's keys."""

import pytest
from celery import chord

from django_outbox.models import Delivery
from tests.support.durable_shop import book, booked

pytestmark = [pytest.mark.slow, pytest.mark.canary]


@pytest.fixture
def task(redis_server, durable):
    durable.app.conf.result_backend = redis_server.url
    return durable.task("shop.book")(book)


def reports():
    return list(
        Delivery.objects.filter(topic__endswith="check_chord").values_list("status", "last_error")
    )


@pytest.mark.parametrize("has_begun", [False, True])
@pytest.mark.parametrize("is_chain", [False, True])
def test_a_flush_leaves_one_dead_letter_that_names_the_body(
    durable, task, redis_server, has_begun, is_chain
):
    queue = f"{durable.shop.queue}-apart"
    header = [task.s(1).set(queue=queue), task.s(2).set(queue=queue, countdown=3600)]
    body = durable.task("shop.body")(book).si(3)
    chord(header, body | task.si(4) if is_chain else body).delay()
    if has_begun:
        durable.work(queue)
    redis_server.client.flushall()
    durable.work(queue)
    for _ in range(2):
        durable.later(queue)
    [(status, reason)] = reports()
    assert (sorted(booked()), status) == ([1, 2], "dead")
    assert "shop.body will not run" in reason


def test_a_header_that_is_still_being_sent_is_not_reported(durable, task):
    def header():
        for amount in range(5):
            yield task.s(amount)
            durable.later()
        assert booked()

    chord(header(), task.si(5), app=durable.app).delay()
    durable.later()
    assert (booked(), reports()) == ([0, 1, 2, 3, 4, 5], [])
