"""Erase the copies of a person's values in finished tasks, incoming webhooks, responses and outcomes.

These are encrypted with the keyring, and do not say whom they are about. So they are decrypted and
searched for the person's values, which is why this must run while those are readable. A name alone
may be anybody's, so ``_Traces`` asks for more.

No row is deleted, because each keeps something from happening twice. Work that has not finished needs
its arguments, so it is only reported.
"""

from __future__ import annotations

import json
import re
from abc import ABC, abstractmethod
from base64 import b64decode
from collections.abc import Collection, Iterable, Iterator
from typing import Any, Final

from django.db import connections, transaction
from django.db.models import Model, Q, QuerySet
from django.utils.translation import gettext, gettext_noop

from django_outbox.consumers.failures import forget_tracebacks
from django_outbox.databases import alias_for, database_for, outbox_alias
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.erasure.columns import may_be_of_other_tenant, texts_of
from django_outbox.encryption.erasure.outbox.messages import bound_id, has_tenant_of, personal_texts
from django_outbox.encryption.erasure.places import Erasure, Person, Place, found_copies
from django_outbox.encryption.exceptions import EncryptionError, KeyringError
from django_outbox.encryption.jwe import WRAPPER, erased_member, is_wrapper, open_member, wrap
from django_outbox.encryption.keys.fingerprints import verify_for_writing
from django_outbox.encryption.keys.persons import active_tenant, in_chunks
from django_outbox.encryption.subjects import has_uuid
from django_outbox.event_types.call_arguments import ARGUMENT
from django_outbox.event_types.sealing import CONTENT
from django_outbox.foundation.orm.databases import uses_sql
from django_outbox.foundation.orm.tables import database_identity, has_table, is_configured
from django_outbox.idempotency.calls import outcome_in
from django_outbox.idempotency.sealing import (
    ERASED,
    encrypted_response,
    outcome_binding,
    response_in,
)
from django_outbox.messages.compression import decompressed
from django_outbox.messages.routing import CALL_KINDS, DJANGO_TASKS, Kind
from django_outbox.models import (
    CallState,
    Delivery,
    ExternalCall,
    OutboxMessage,
    ProcessedMessage,
    Status,
    StoredResponse,
    TaskRun,
)
from django_outbox.operations.messages.story import as_received

#: The number of a table's newest rows that are searched. A request may be waiting for the erasure.
MAX_ROWS = 20_000
#: The number of rows that one query reads. It is small because they can be large.
_CHUNK: Final = 200
#: A shorter unique value, such as a number of four digits, can occur by chance.
_SHORTEST_UNIQUE: Final = 8
_ADDRESS: Final = re.compile(r"[^\s@]+@[^\s@]+\.[^\s@]+")
#: The name in ``Erasure.not_reached`` for the messages that still need their copy.
UNFINISHED: Final = gettext_noop("unfinished work")
#: The maximum number of messages that the report lists.
_NAMED: Final = 20


def places() -> dict[str, Place]:
    """Return this store of personal data, for ``erase()``."""
    return {"copies": Copies()}


class _Traces:
    """The texts by which a copy is known to be the person's.

    That is an e-mail address or a unique value of theirs, or their UUID beside any of their values.
    """

    def __init__(self, person: Person) -> None:
        __traceback_hide__ = True
        self._texts = _folded([*texts_of(person), *personal_texts(person)])
        unique = _folded(texts_of(person, only_unique=True))
        self._certain = {text for text in unique if len(text) >= _SHORTEST_UNIQUE}
        self._certain.update(filter(_ADDRESS.fullmatch, self._texts))
        uuid = person.subject.id
        self._ids = {uuid, uuid.replace("-", "")} if has_uuid(person.subject) else set()

    def __bool__(self) -> bool:
        return bool(self._certain or (self._ids and self._texts))

    def are_in(self, content: Any) -> bool:
        """Return whether a text or a JSON value has the person's data."""
        __traceback_hide__ = True
        text = "\n".join(_strings(content)).casefold()
        has_id = any(each in text for each in self._ids)
        return _has_any(text, self._texts if has_id else self._certain)

    def removed_from(self, value: Any) -> Any:
        """Return a JSON value with ``ERASED`` in place of each text that has a value of the person."""
        __traceback_hide__ = True
        if isinstance(value, list):
            return list(map(self.removed_from, value))
        if isinstance(value, dict) and not _has_any("\n".join(value).casefold(), self._certain):
            return {name: self.removed_from(each) for name, each in value.items()}
        return ERASED if _has_any("\n".join(_strings(value)).casefold(), self._texts) else value


def _folded(texts: Iterable[str]) -> set[str]:
    return {text.casefold() for text in map(str.strip, texts) if len(text) > 1}


def _has_any(text: str, wanted: Collection[str]) -> bool:
    """Return whether one of the texts occurs, other than as a part of a longer word or address."""
    __traceback_hide__ = True
    return any(
        re.search(rf"(?<![\w.+-]){re.escape(each)}(?![\w@-]|\.\w)", text)
        for each in wanted
        if each in text
    )


def _strings(value: Any) -> Iterator[str]:
    """Yield the texts in a JSON value. A text that is JSON itself is parsed, which undoes its escapes."""
    __traceback_hide__ = True
    waiting = [value]
    while waiting:
        match item := waiting.pop():
            case dict():
                waiting += [*item, *item.values()]
            case list():
                waiting += item
            case str() if item.lstrip().startswith(("{", "[", '"')):
                try:
                    waiting.append(json.loads(item))
                except ValueError, RecursionError:
                    yield item
            case str():
                yield item


def _as_text(body: bytes) -> str:
    return decompressed(body).decode(errors="replace")


class _Store(ABC):
    """A table whose rows may hold copies."""

    model: type[Model]
    searched: Q

    def __init__(self, person: Person, traces: _Traces) -> None:
        self.person = person
        self.traces = traces
        self.label = self.model._meta.label
        self.alias = outbox_alias() if self.model is OutboxMessage else alias_for(self.model)
        self.rows: QuerySet[Any] = self.model._base_manager.using(self.alias).filter(self.searched)
        self.found: list[int] = []

    @abstractmethod
    def content(self, row: Any) -> Any:
        """Return the row's plaintext."""

    @abstractmethod
    def clear(self, row: Any) -> None:
        """Overwrite the copy in the locked row."""

    def has_own_rows(self) -> bool:
        """Return whether the table exists, and its rows are known to be of the person's tenant."""
        return _exists(self.model, self.alias) and not may_be_of_other_tenant(self.model)

    def load(self, rows: QuerySet[Any]) -> list[Any]:
        """Read these rows, with everything that ``content()`` needs."""
        return list(rows)

    def finished(self, pks: list[int]) -> QuerySet[Any]:
        """Return those of these rows whose copy nothing needs any more."""
        return self.rows.filter(pk__in=pks)

    def search(self, report: Erasure) -> None:
        """Add the rows that have the person's data to ``found``."""
        __traceback_hide__ = True
        pks = list(self.rows.order_by("-pk").values_list("pk", flat=True)[: MAX_ROWS + 1])
        if pks[MAX_ROWS:]:
            report.not_reached[f"older rows of {self.label}"] = gettext(
                "Only the newest %(count)s rows were searched for copies of the person's values."
            ) % {"count": f"{MAX_ROWS:,}"}
            pks.pop()
        for start in range(0, len(pks), _CHUNK):
            for row in self.load(self.rows.filter(pk__in=pks[start : start + _CHUNK])):
                try:
                    content = self.content(row)
                except KeyringError:
                    raise  # After the erasure, nothing could find the copies any more.
                except EncryptionError, LookupError, TypeError, ValueError:
                    continue  # It is erased or damaged, or another program has written it.
                if self.traces.are_in(content):
                    self.found.append(row.pk)

    def clear_found(self) -> None:
        """Overwrite the copies that were found, unless they are still needed."""
        __traceback_hide__ = True
        with database_for(self.alias).atomic():
            verify_for_writing(keyring(), self.alias)
            for part in in_chunks(sorted(self.found)):
                for row in self.finished(part).order_by("pk").select_for_update():
                    self.clear(row)


def _exists(model: type[Model], alias: str) -> bool:
    return is_configured(alias) and uses_sql(connections[alias]) and has_table(model, alias)


class _Messages(_Store):
    """Calls of Celery tasks, Django's tasks with their results, and incoming webhooks."""

    model = OutboxMessage
    searched = (
        Q(kind__in=[*CALL_KINDS, Kind.INCOMING_WEBHOOK])
        | Q(topic__startswith=f"{DJANGO_TASKS}.")
        | Q(kind=Kind.RECEIVED, payload__has_key=ARGUMENT)
    )

    def has_own_rows(self) -> bool:
        return _exists(self.model, self.alias)

    def load(self, rows: QuerySet[Any]) -> list[Any]:
        __traceback_hide__ = True
        messages = list(rows)
        if may_be_of_other_tenant(OutboxMessage):
            messages = [each for each in messages if has_tenant_of(self.person, each)]
        ids = [each.message_id for each in messages if _field_of(each) == "arguments"]
        runs = _runs().filter(message_id__in=ids)
        self._results = dict(runs.values_list("message_id", "return_value"))
        return messages

    def content(self, row: Any) -> Any:
        __traceback_hide__ = True
        name = _field_of(row)
        value = _decrypted(row.payload[name], row, name)
        if name == "call":
            return _as_text(b64decode(json.loads(value)["body"]))
        return [value, _decrypted(self._results.get(row.message_id), row, "return_value")]

    def finished(self, pks: list[int]) -> QuerySet[Any]:
        ended = self.rows.filter(pk__in=pks, status__in=[Status.PUBLISHED, Status.DISCARDED])
        if not has_table(Delivery, self.alias):
            return ended
        deliveries = Delivery.objects.using(self.alias).filter(
            message_id__in=list(ended.values_list("message_id", flat=True))
        )
        needed = deliveries.exclude(status__in=[Status.DONE, Status.DISCARDED])
        return ended.exclude(message_id__in=list(needed.values_list("message_id", flat=True)))

    def clear(self, row: Any) -> None:
        name = _field_of(row)
        payload = {**row.payload, name: _marker(row, name)}
        self.rows.filter(pk=row.pk).update(payload=payload, size=len(json.dumps(payload)))
        if name == "arguments":
            results = _runs().filter(message_id=row.message_id, return_value__isnull=False)
            results.update(return_value=_marker(row, "return_value"))
        forget_tracebacks(as_received(row))

    def unfinished(self) -> list[str]:
        """Return the message ids of the rows that were found, but still need their copy."""
        ids: list[Any] = []
        for part in in_chunks(self.found):
            ended = list(self.finished(part).values_list("pk", flat=True))
            others = self.rows.filter(pk__in=set(part).difference(ended))
            ids += others.values_list("message_id", flat=True)
        return sorted(map(str, ids))


def _runs() -> QuerySet[TaskRun]:
    return TaskRun.objects.using(alias_for(ProcessedMessage))


def _field_of(message: OutboxMessage) -> str:
    """Return the name of the payload's field that has the arguments or the body."""
    if message.kind in CALL_KINDS:
        return "call"
    if message.kind == Kind.INCOMING_WEBHOOK:
        return CONTENT
    return "arguments" if message.topic.startswith(f"{DJANGO_TASKS}.") else ARGUMENT


def _place(message: OutboxMessage, name: str) -> dict[str, Any]:
    return {"topic": message.topic, "message_id": bound_id(message), "pointer": f"/{name}"}


def _decrypted(value: Any, message: OutboxMessage, name: str) -> Any:
    __traceback_hide__ = True
    if not is_wrapper(value):
        return value
    return json.loads(open_member(value[WRAPPER], keyring=keyring(), **_place(message, name)))


def _marker(message: OutboxMessage, name: str) -> dict[str, str]:
    return wrap(erased_member(keyring=keyring(), **_place(message, name)))


class _Responses(_Store):
    """The responses of idempotent views. Their status stays, because it decides about other requests."""

    model = StoredResponse
    searched = Q(status_code__isnull=False)

    def content(self, row: Any) -> Any:
        __traceback_hide__ = True
        headers, body = response_in(row)
        return [headers, _as_text(body)]

    def clear(self, row: Any) -> None:
        self.rows.filter(pk=row.pk).update(**encrypted_response(row.key_digest, ERASED, None))


class _Outcomes(_Store):
    """The outcomes of ``once_outside()``. Their other values stay, because a refund may need an id."""

    model = ExternalCall
    searched = Q(state=CallState.SUCCEEDED)

    def content(self, row: Any) -> Any:
        return outcome_in(row)

    def clear(self, row: Any) -> None:
        __traceback_hide__ = True
        text = json.dumps(self.traces.removed_from(outcome_in(row)))
        outcome = outcome_binding(row.message_id, row.name).encrypt(text)
        self.rows.filter(pk=row.pk).update(outcome=outcome)


class Copies:
    """Takes part in erasures by overwriting the copies that are known to be the person's."""

    def erase(self, person: Person, report: Erasure) -> None:
        """Overwrite the copies that nothing needs any more, and name the others in ``report``."""
        __traceback_hide__ = True
        if person.tenant != active_tenant():
            return
        searches = found_copies.get({})
        if person not in searches:
            searches[person] = self._search(person)
        stores, notes = searches[person]
        report.not_reached |= notes
        for store in stores:
            unfinished = store.unfinished() if isinstance(store, _Messages) else []
            if unfinished:
                report.not_reached[UNFINISHED] = _unfinished_note(unfinished)
            if count := len(store.found) - len(unfinished):
                report.erased[f"copies in {store.label}"] = count
            if report.dry_run:
                continue
            if database_identity(store.alias) == database_identity(person.using):
                store.clear_found()
            else:  # The erasure may still be refused or rolled back.
                transaction.on_commit(store.clear_found, using=person.using)

    def _search(self, person: Person) -> tuple[list[_Store], dict[str, str]]:
        __traceback_hide__ = True
        traces = _Traces(person)
        stores = [each(person, traces) for each in (_Messages, _Responses, _Outcomes) if traces]
        notes = Erasure(person.subject)
        for store in stores:
            if store.has_own_rows():
                store.search(notes)
        return [each for each in stores if each.found], notes.not_reached

    def export(self, person: Person) -> dict[str, list[Any]]:
        """Return nothing, because a copy may also be about other persons."""
        return {}


def _unfinished_note(ids: list[str]) -> str:
    listed = ", ".join(ids[:_NAMED]) + (", …" if ids[_NAMED:] else "")
    return gettext(
        "These tasks and incoming webhooks wait, run or are dead, and keep the person's values until they"
        " have finished and are pruned. Requeue or discard the dead ones: %(ids)s."
    ) % {"ids": listed}
