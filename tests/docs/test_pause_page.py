"""The examples on the page about pausing."""

import io
import re
import shlex

import pytest
from django.core.management import call_command

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.operations.pauses import active_pauses
from tests.support.deliveries import SETTINGS, book, booked, consume, send
from tests.support.pages import section

PAGE = section("recovery.md", "Pause work") + section("reference/recovery.md", "Pauses")
NAME = "ledger.book_invoice"


@pytest.mark.slow
def test_the_examples_hold_a_message_back_until_both_pauses_have_ended(database, outbox_settings):
    outbox_settings(**SETTINGS)
    with isolated_registry():
        consumer("invoice.#", name=NAME)(lambda message: book(message))
        send(1, topic="invoice.issued")
        for line in re.findall(r"^\$ python manage.py (.+)$", PAGE, re.MULTILINE):
            assert booked() == []
            call_command(*shlex.split(line), stdout=io.StringIO())
            consume()
        assert booked() == [1]
        [code] = re.findall(r"```python\n(.*?)```", PAGE, re.S)
        before, after = code.split("# ... do the work ...")
        namespace = {}
        exec(before, namespace)
        assert [each.name for each in active_pauses()] == [NAME]
        exec(after, namespace)
        assert active_pauses() == []
