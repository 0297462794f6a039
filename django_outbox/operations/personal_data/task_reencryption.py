"""Encrypt the calls, tasks and mail from before their encryption was turned on, and task results.

They have no schema. The settings decide whether they are encrypted, as they do for a new one.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import Q, TextField
from django.db.models.functions import Cast
from django.db.models.lookups import Contains

from django_outbox.conf import outbox_settings, task_backends
from django_outbox.databases import database_for, outbox_alias
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.jwe import WRAPPER, is_wrapper, seal_member, wrap
from django_outbox.encryption.keys.fingerprints import verify_for_writing
from django_outbox.encryption.rotation import Step, Task, UnchangedRow
from django_outbox.event_types.sealing import CONTENT
from django_outbox.exceptions import MessageTooLarge
from django_outbox.foundation.orm.tables import has_table, is_configured
from django_outbox.messages.routing import (
    CELERY_TASKS,
    DJANGO_TASKS,
    DURABLE_TASKS,
    MAIL,
    TASK_CONSUMER,
)
from django_outbox.messages.task_kinds import task_kind
from django_outbox.models import OutboxMessage, TaskRun
from django_outbox.operations.personal_data.tokens import can_renew, kid_of, renewed
from django_outbox.parts import has_keyring, should_encrypt

#: The number of results that one query reads. It is small because they can be large.
_CHUNK = 200


def may_be_encrypted(column: str) -> Q:
    """Return the condition that a JSON column's text contains the marker of an encrypted field."""
    # Omit the leading "$", because MongoDB would interpret the word as a field name.
    return Q(Contains(Cast(column, TextField()), WRAPPER[1:]))


class Contents:
    """Says which field of a call, a task or a mail the current settings would encrypt."""

    def __init__(self) -> None:
        #: The name of the payload's field, by the first word of the topic.
        self._fields: dict[str, str] = {}
        #: The aliases of the task backends that encrypt.
        self.backends: list[str] = []
        if not has_keyring():
            return
        self._fields = {DURABLE_TASKS: "call", MAIL: CONTENT}
        if should_encrypt(outbox_settings().celery.seal):
            self._fields[CELERY_TASKS] = "call"
        if task_backends():
            self.backends = task_kind(TASK_CONSUMER).encrypting_backends()
        if self.backends:
            self._fields[DJANGO_TASKS] = "arguments"

    @property
    def messages(self) -> Q:
        """The condition for the messages that may have such a field."""
        return Q(*(Q(topic__startswith=f"{word}.") for word in self._fields), _connector=Q.OR)

    def field_of(self, topic: str, payload: Any) -> str:
        """Return the name of the payload's field that should be encrypted, or "" if it has none."""
        __traceback_hide__ = True
        word = topic.partition(".")[0]
        name = self._fields.get(word, "")
        if not isinstance(payload, dict) or name not in payload:
            return ""
        if word == DJANGO_TASKS and payload.get("backend") not in self.backends:
            return ""
        return name

    def plaintext_in(self, topic: str, payload: Any) -> str:
        """Return the name of that field if it is in plaintext, and otherwise ""."""
        __traceback_hide__ = True
        name = self.field_of(topic, payload)
        return name if name and not is_wrapper(payload[name]) else ""


def encrypted_content(value: Any, name: str, topic: str, message_id: UUID | str, using: str) -> Any:
    """Encrypt the plaintext of the field ``name`` in the form that its reader expects.

    :raises MessageTooLarge: If the database cannot store the ciphertext, which is a third larger.
    """
    __traceback_hide__ = True
    # The checks of every migrate import this module, but write nothing.
    from django_outbox.producer.packed import refuse_unstorable
    from django_outbox.producer.validation import write_json

    text = value if name == CONTENT else write_json(value)  # A mail is JSON text already.
    token = seal_member(
        text, keyring=keyring(), topic=topic, message_id=message_id, pointer=f"/{name}"
    )
    refuse_unstorable(database_for(using), topic, token)
    return wrap(token)


# The results of Django's tasks.


class AfterResult(NamedTuple):
    """The position of a pass that has finished the messages, and continues with the results."""

    pk: int = 0

    def __str__(self) -> str:
        return f"task result {self.pk}"


class _Result(NamedTuple):
    pk: int
    token: str
    """It is empty if the result is in plaintext."""
    topic: str
    """The topic of the task, if the result is in plaintext."""

    @property
    def is_outdated(self) -> bool:
        return not self.token or (has_keyring() and can_renew(self.token))


def result_kids(using: str) -> Iterator[str]:
    """Yield the key id of each result, or "" if it is damaged or should not be in plaintext."""
    return (kid_of(result.token) for result in _results(using))


def remaining_results(using: str) -> int:
    """Count the results that can be encrypted with the primary key, and are not yet."""
    return sum(result.is_outdated for result in _results(using))


def reencrypt_results(task: Task, after: AfterResult) -> Step:
    """Encrypt the next batch of results with the primary key."""
    batch, end = _batch(task.using, after, min(task.limit, _CHUNK))
    outdated = {result.pk: result for result in batch if result.is_outdated}
    if task.dry_run or not outdated:
        return Step(end, len(outdated))
    verify_for_writing(keyring(), task.using)
    database = database_for(task.using)
    runs = TaskRun.objects.using(task.using).order_by("pk")

    def encrypt() -> Step:
        __traceback_hide__ = True
        changed, failures = 0, list[UnchangedRow]()
        with database.atomic():
            locked = runs.filter(pk__in=list(outdated)).select_for_update()
            for pk, message_id, value in locked.values_list("pk", "message_id", "return_value"):
                _, token, topic = outdated[pk]
                if value is None or _token_in(value) != token:
                    continue  # The task has run again.
                try:
                    if token:
                        new = wrap(renewed(token))
                    else:
                        new = encrypted_content(
                            value, "return_value", topic, message_id, task.using
                        )
                except MessageTooLarge as error:
                    failures.append(UnchangedRow(f"{pk} of the task results", str(error)))
                else:
                    changed += runs.filter(pk=pk).update(return_value=new)
        return Step(end, changed, len(outdated) - changed - len(failures), tuple(failures))

    return database.retrying(encrypt)


def _token_in(value: Any) -> str:
    return str(value[WRAPPER]) if is_wrapper(value) else ""


def _results(using: str) -> Iterator[_Result]:
    after: AfterResult | None = AfterResult()
    while after is not None:
        batch, after = _batch(using, after, _CHUNK)
        yield from batch


def _batch(using: str, after: AfterResult, limit: int) -> tuple[list[_Result], AfterResult | None]:
    """Return the next results that are encrypted or should be, and the position after them."""
    __traceback_hide__ = True
    if not after.pk and not has_table(TaskRun, using):
        return [], None
    contents = Contents()
    runs = TaskRun.objects.using(using).filter(pk__gt=after.pk).order_by("pk")
    if not contents.backends:
        runs = runs.filter(may_be_encrypted("return_value"))
    rows = list(runs.values_list("pk", "message_id", "return_value")[:limit])
    plain = [each for _, each, value in rows if value is not None and not is_wrapper(value)]
    topics = dict(_encrypted_tasks(plain, contents, using)) if plain else {}
    batch = [_Result(pk, _token_in(value), topics.get(each, "")) for pk, each, value in rows]
    end = AfterResult(rows[-1][0]) if len(rows) == limit else None
    return [result for result in batch if result.token or result.topic], end


def _encrypted_tasks(
    ids: Sequence[UUID], contents: Contents, using: str
) -> Iterator[tuple[UUID, str]]:
    """Yield the id and topic of each of these tasks whose backend encrypts."""
    __traceback_hide__ = True
    # Results are stored with the inbox, which may be in another database than the outbox.
    for alias in dict.fromkeys([using, outbox_alias(), *outbox_settings().databases]):
        if is_configured(alias) and has_table(OutboxMessage, alias):
            rows = OutboxMessage.objects.using(alias).filter(message_id__in=ids)
            for message_id, topic, payload in rows.values_list("message_id", "topic", "payload"):
                if contents.field_of(topic, payload):
                    yield message_id, topic
