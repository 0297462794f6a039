"""The check of ``DEAD_LETTERS_IN``."""

import pytest
from django.core import checks


@pytest.mark.parametrize(("queues", "warns"), [([], True), (["ledger.dead"], False)])
def test_the_table_needs_a_queue_to_move_dead_letters_from(outbox_settings, queues, warns):
    outbox_settings(
        TOPOLOGY={"URL": "amqp://127.0.0.1:1", "DEAD_LETTER_QUEUES": queues},
        CONSUMERS={"DEAD_LETTERS_IN": "table"},
    )
    found = [each.id for each in checks.run_checks(tags=["django_outbox"])]
    assert ("django_outbox.W160" in found) is warns
