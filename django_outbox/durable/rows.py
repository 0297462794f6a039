"""Change the outbox row of a stored call, which holds the call's latest message.

A retry replaces the message instead of adding a row. So it keeps the call's place among those with the
same order header, and the call has one story and at most one dead letter.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final
from uuid import UUID

from kombu import serialization
from kombu.utils import json

from django_outbox.databases import Database
from django_outbox.deliveries.recovery.stages import revoke_counts
from django_outbox.durable.calls.storing import call_text, encrypted_call
from django_outbox.durable.run import NextCall
from django_outbox.durable.steps import REVOKED_STEPS
from django_outbox.encryption.jwe import is_wrapper
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.producer.packed import refuse_unstorable

#: The field of the payload with the delivery's number of attempts at the last ``self.retry()``.
RETRIED_AT: Final = "retried_at"
#: The field of the payload which says that ``StoredCall.returned`` is set.
HAS_RETURNED: Final = "has_returned"
#: The field of the payload with the task of each next step that an unfinished run has started.
STEPS: Final = "started_steps"


class CallRow:
    """The row of one call, locked until the open transaction ends. Lock it before its delivery."""

    def __init__(self, database: Database, message_id: UUID) -> None:
        self._rows = OutboxMessage.objects.using(database.alias).filter(message_id=message_id)
        self._database, self._id = database, message_id
        locked = self._rows.select_for_update().values_list("topic", "payload", "revoked_at")
        self._topic, self.payload, self._revoked_at = locked[0]

    def is_revoked(self) -> bool:
        """Return whether the application has revoked the call since it was last requeued."""
        if self._revoked_at is None:
            return False
        deliveries = Delivery.objects.using(self._database.alias).filter(message_id=self._id)
        requeues = deliveries.values_list("requeued_at", flat=True)
        return all(revoke_counts(self._revoked_at, each) for each in requeues)

    def replace(self, retry: NextCall, attempts: int) -> None:
        """Store the message of a retry, which the attempt with this number has asked for."""
        __traceback_hide__ = True
        text = retry.call.text
        is_encrypted = is_wrapper(retry.new.payload["call"])
        call = encrypted_call(text, self._topic, self._id) if is_encrypted else text
        # A further step may have been revoked during the run.
        fields = {name: it for name, it in retry.new.payload.items() if name != REVOKED_STEPS}
        self._save({**fields, "call": call, RETRIED_AT: attempts})

    def revoke_steps(self, task_ids: Collection[str]) -> None:
        """Store that these later steps are revoked."""
        self._save({REVOKED_STEPS: sorted({*self.payload.get(REVOKED_STEPS, ()), *task_ids})})

    def reset_retries(self) -> None:
        """Make the task see no earlier retries, because the call has been requeued."""
        self._edit(lambda call: call["headers"].update(retries=0, eta=None), {RETRIED_AT: 0})

    def keep_returned(self, returned: list[str]) -> None:
        """Store the task's encoded return value, with which another run can start the next steps."""
        __traceback_hide__ = True
        self._edit(lambda call: call.update(returned=returned), {HAS_RETURNED: True})

    def keep_steps(self, tasks: Sequence[str]) -> None:
        """Store which next steps another run must skip."""
        self._save({STEPS: list(tasks)})

    def forget_progress(self) -> bool:
        """Delete the stored return value and steps, and return whether there were any."""
        if has_progress := bool(self.payload.get(HAS_RETURNED) or self.payload.get(STEPS)):
            self._edit(lambda call: call.pop("returned", None), {HAS_RETURNED: False, STEPS: []})
        return has_progress

    def _edit(self, change: Callable[[dict[str, Any]], object], fields: dict[str, Any]) -> None:
        __traceback_hide__ = True
        stored = self.payload["call"]
        call = json.loads(call_text(stored, self._topic, self._id))
        change(call)
        text = json.dumps(call)
        changed = encrypted_call(text, self._topic, self._id) if is_wrapper(stored) else text
        self._save({**fields, "call": changed})

    def _save(self, fields: dict[str, Any]) -> None:
        __traceback_hide__ = True
        self.payload = {**self.payload, **fields}
        text = json.dumps(self.payload)
        if fields.get(HAS_RETURNED):  # A dropped connection would look like an outage.
            refuse_unstorable(self._database, self._topic, text)
        self._rows.update(payload=self.payload, size=len(text))


def has_old_retries(payload: Mapping[str, Any], attempts: int) -> bool:
    """Return whether the call's message counts the retries from before a requeue."""
    return int(payload.get(RETRIED_AT, 0)) > attempts


def encoded_value(value: Any, serializer: str) -> list[str]:
    """Return a value in the form of ``StoredCall.returned``.

    :raises kombu.exceptions.EncodeError: The serializer cannot encode the value.
    """
    __traceback_hide__ = True
    content_type, encoding, data = serialization.dumps(value, serializer)
    raw = data.encode(encoding) if isinstance(data, str) else data
    return [content_type, encoding, base64.b64encode(raw).decode()]


def returned_value(returned: list[str], accepted: Any) -> Any:
    """Decode ``StoredCall.returned``, if ``accepted`` has its content type."""
    content_type, encoding, data = returned
    accept = serialization.prepare_accept_content(accepted)
    return serialization.loads(base64.b64decode(data), content_type, encoding, accept=accept)
