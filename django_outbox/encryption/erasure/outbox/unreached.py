"""Name the stores of the outbox that this project uses, and that an erasure cannot clean."""

from __future__ import annotations

from typing import Any

from django.apps import apps
from django.db.models import Model
from django.utils.functional import Promise
from django.utils.translation import gettext, gettext_noop

from django_outbox import parts
from django_outbox.conf import outbox_settings, task_backends
from django_outbox.databases import alias_for, main_alias, outbox_alias
from django_outbox.encryption.subjects import topic_subjects
from django_outbox.foundation.orm.tables import all_rows, has_table, is_configured
from django_outbox.messages.routing import Kind
from django_outbox.models import (
    ExternalCall,
    OutboxMessage,
    ProcessedMessage,
    StoredDeadLetter,
    StoredFailure,
    StoredResponse,
)
from django_outbox.operations.receivers import sends_to_others


def unreached() -> dict[str, str | Promise]:
    """Return these stores, each with an explanation."""
    outbox = outbox_alias()
    has_dead_letters = any(_has(StoredDeadLetter, alias) for alias in {outbox, main_alias()})
    found: dict[str, str | Promise] = {}
    if any(not each.has_own_key for each in topic_subjects.values()):
        found[gettext_noop("events under a topic key")] = gettext(
            'Events with encrypt_with="topic" stay readable with the topic\'s key in brokers, their'
            " dead-letter queues, archives and backups."
        )
    if _has(OutboxMessage, outbox):
        found[gettext_noop("headers and ids")] = gettext(
            "Headers, aggregate ids, correlation ids and message keys are in plaintext."
        )
    if sends_to_others():
        found[gettext_noop("other services")] = gettext(
            "Consumers and webhook endpoints keep what they have received."
        )
    if outbox_settings().routes.of_kind(Kind.MAIL).routes:
        found[gettext_noop("other mail")] = gettext(
            "Mail to an address that is not in the person's encrypted fields or events stays until it is"
            " pruned, unless a receiver passes the address to forget_recipient()."
        )
    if _has(OutboxMessage, outbox, kind=Kind.INCOMING_WEBHOOK):
        found[gettext_noop("incoming webhooks")] = gettext(
            "Their bodies stay in the outbox until they are pruned or discarded."
        )
    if parts.uses_celery() or task_backends():
        found[gettext_noop("tasks")] = gettext(
            "The arguments and results of tasks stay in the outbox, in brokers and in result stores until"
            " they are deleted there, even if they are encrypted."
        )
    if has_dead_letters:
        found[gettext_noop("unreadable dead letters")] = gettext(
            "A dead letter in the table is not searched if it is no valid event, if it cannot be"
            " decrypted, or if its queue is no longer in the settings."
        )
    if has_dead_letters or _has(StoredFailure, alias_for(ProcessedMessage)):
        found[gettext_noop("stored errors")] = gettext(
            "Error texts may quote values. Tracebacks are deleted only for the person's messages in this"
            " outbox. The others stay until they are pruned, even if they are encrypted."
        )
    if any(_has(model, alias_for(model)) for model in (StoredResponse, ExternalCall)):
        found[gettext_noop("stored responses")] = gettext(
            "Stored HTTP responses and the outcomes of once_outside() stay until they are pruned, even"
            " if they are encrypted."
        )
    if apps.is_installed("django_outbox.webhooks"):
        found[gettext_noop("webhook responses")] = gettext(
            "The start of an endpoint's response is stored with each attempt."
        )
    return found


def _has(model: type[Model], alias: str, **having: Any) -> bool:
    if not (is_configured(alias) and has_table(model, alias)):
        return False
    return all_rows(model, alias).filter(**having).exists()
