"""A bulk action that version 0.8.0 has stored half done still completes. The plans are as it wrote them."""

from uuid import uuid4

import pytest
from django.contrib.auth.models import User
from django.utils import timezone

from django_outbox.models import AuditEntry, Delivery, OutboxMessage, StoredDeadLetter
from tests.integration.admin.conftest import LIST, make, to_the_end
from tests.support.celery_shop import shop
from tests.support.databases import on_postgresql_and_mysql
from tests.support.dead_letters import give_up, move, plant, wait_for
from tests.support.durable_shop import durable
from tests.support.publishing import make_messages
from tests.support.stored_calls import delivered

__all__ = ["durable", "plant", "shop"]


def complete(browse, action, plan):
    """Continue an action that has changed one message, and return its report."""
    client, key, now = browse("view", "requeue", "discard", name="starter"), uuid4(), timezone.now()
    page = f"{LIST}progress/{key}/"
    AuditEntry.objects.create(
        key=key,
        action=action,
        user_id=str(User.objects.get(username="starter").pk),
        outcome="unfinished",
        count=1,
        steps=1,
        started_at=now,
        updated_at=now,
        plan=plan | {"reason": "OPS-7", "page": page},
    )
    answer = to_the_end(client, client.post(page, {"continue": ""}, follow=True))
    assert AuditEntry.objects.get(key=key).outcome == "done"
    return answer.context["progress"]["text"]


def test_on_messages(browse):
    ids = [make().pk for _ in range(4)]
    plan = {
        "action": "requeue",
        "selection": {"state": "dead"},
        "counted": ids[:3],
        "first": ids[0],
        "after": ids[0],
        "last": ids[-1],
        "total": 3,
        "from_task": "",
        "skips_interrupted": True,
        "skips_revoked": True,
        "include_forgotten": False,
        **dict.fromkeys(("in_flight", "forgotten", "discarded", "partly"), 0),
    }
    assert complete(browse, "messages.requeue", plan) == "3 messages requeued."
    assert [each.pk for each in OutboxMessage.objects.pending().order_by("id")] == ids[1:3]


def test_on_deliveries(durable, browse):
    delivered(number=3, status="dead")
    delivered(status="dead", last_cause="crashed")
    ids = list(Delivery.objects.order_by("id").values_list("id", flat=True))
    chosen = {"kind": "task", "name": "shop.mail", "state": "dead", "fault": "", "ids": []}
    chosen |= {"last": ids[-1], "counted": ids, "shown_at": timezone.now().isoformat()}
    plan = {"chosen": chosen, "after": ids[0], "last": ids[-1], "total": 4, "from_table": False}
    plan |= {"skips_interrupted": True, "skips_revoked": True}
    assert complete(browse, "deliveries.requeue", plan) == "3 messages requeued."
    assert [each.pk for each in Delivery.objects.dead().order_by("id")] == [ids[0], ids[3]]


@pytest.mark.slow
@on_postgresql_and_mysql
def test_on_dead_letters(plant, browse):
    give_up(plant, *make_messages(3))
    move(plant)
    first, now = StoredDeadLetter.objects.earliest("id"), timezone.now().isoformat()
    plan = {"queue": plant.dead_letter_queue, "selection": {"until": now, "moved_until": now}}
    plan |= {"after": first.pk, "done": 1, "total": 3, "note": "", "forgotten": 0, "handled": 0}
    plan["include_forgotten"] = True
    assert complete(browse, "dead_letters.requeue", plan) == "3 messages requeued."
    wait_for(plant, plant.queue, 2)
    assert list(StoredDeadLetter.objects.filter(status="dead")) == [first]
