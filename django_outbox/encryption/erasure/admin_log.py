"""Remove encrypted values from the entries of the admin's log that already have them.

New entries have none: see ``encryption/admin_log.py``. An old entry does not say whose name it contains,
and its row may be deleted. So if a model's names contain encrypted values, all of them are replaced.
The rows that are left may not show that, so the names of related models are also searched for the person's
values. That alone would not do, because the values of a deleted row are unknown.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from django.apps import apps
from django.db import router, transaction
from django.db.models import Model, QuerySet, TextField, Value
from django.db.models.functions import Concat, Left

from django_outbox.encryption.admin_log import default_name, name_without_values
from django_outbox.encryption.erasure.columns import rows_of, texts_of
from django_outbox.encryption.erasure.places import Erasure, Person
from django_outbox.encryption.fields import EncryptedField, encrypted_fields
from django_outbox.encryption.keys.persons import in_chunks
from django_outbox.encryption.masking import ValueHidden, stored_values
from django_outbox.foundation.orm.tables import all_rows, has_table

#: The number of a model's newest rows whose names are tested.
_SAMPLE: Final = 10
#: The length of the column ``object_repr``.
_NAME_LENGTH: Final = 200
_ANY_NAME: Final = re.compile("")


class AdminLog:
    """Takes part in erasures by replacing names in the admin's log."""

    def erase(self, person: Person, report: Erasure) -> None:
        """Replace the names of the person's rows, and all names that contain encrypted values."""
        __traceback_hide__ = True
        if report.dry_run or not apps.is_installed("django.contrib.admin"):
            return
        log_entry = apps.get_model("admin", "LogEntry")
        alias = router.db_for_write(log_entry)
        if not has_table(log_entry, alias):
            return
        entries = all_rows(log_entry, alias).order_by()
        logged = _logged_models(entries)
        if not logged:
            return
        models = {*logged, *_possible_inlines(logged)}
        encrypted = {model for model in models if _has_encrypted_name(model, person.using)}
        texts: set[str] = set()
        for model, own in _own_entries(entries, logged, person):
            if model in encrypted:  # These include the names that the person had earlier.
                texts.update(own.values_list("object_repr", flat=True))
            # The model's __str__ may have included an encrypted value when the entry was written.
            _rename(own, model, _ANY_NAME)
        patterns = dict.fromkeys(encrypted, _ANY_NAME)
        if related := [model for model in models - encrypted if _leads_to_encrypted(model, set())]:
            patterns |= dict.fromkeys(related, _any_of({*texts, *texts_of(person)}))
        for model, pattern in patterns.items():
            _rename_inlines(entries, model, pattern)
            if model in logged:
                _rename(entries.filter(content_type=logged[model]), model, pattern)

    def export(self, person: Person) -> dict[str, list[Any]]:
        """Return no records, because the log is about what the staff did."""
        return {}


def _logged_models(entries: QuerySet[Any]) -> dict[type[Model], Any]:
    """Return the id of the content type of each model that has entries."""
    ids = list(entries.values_list("content_type", flat=True).distinct())
    used = all_rows(apps.get_model("contenttypes", "ContentType"), entries.db).filter(pk__in=ids)
    return {model: each.pk for each in used if (model := each.model_class())}


def _own_entries(
    entries: QuerySet[Any], logged: dict[type[Model], Any], person: Person
) -> Iterator[tuple[type[Model], QuerySet[Any]]]:
    for rows in rows_of(person):
        for model, content_type in logged.items():
            if issubclass(model, rows.model):
                for pks in in_chunks(map(str, rows.values_list("pk", flat=True))):
                    yield model, entries.filter(content_type=content_type, object_id__in=pks)


def _leads_to_encrypted(model: Any, seen: set[Any]) -> bool:
    """Return whether the model has an encrypted field, or refers to a model that may have one."""
    seen.add(model)
    for field in model._meta.get_fields():
        if isinstance(field, EncryptedField):
            return True
        target = field.related_model  # A generic foreign key has none.
        is_followed = field.is_relation and not field.one_to_many and target not in seen
        if is_followed and (target is None or _leads_to_encrypted(target, seen)):
            return True
    return False


def _any_of(texts: set[str]) -> re.Pattern[str]:
    """Return a pattern that finds these texts as whole words, except for single characters."""
    __traceback_hide__ = True
    words = [re.escape(text) for text in map(str.strip, texts) if 1 < len(text) <= _NAME_LENGTH]
    return re.compile(rf"(?<![a-z0-9])(?:{'|'.join(words) or '(?!)'})(?![a-z0-9])", re.IGNORECASE)


def _possible_inlines(logged: dict[type[Model], Any]) -> Iterator[type[Model]]:
    encrypted = {field.model for field in encrypted_fields()}
    parents = {model._meta.concrete_model for model in logged}
    for model in apps.get_models():
        targets: Any = (field.related_model for field in model._meta.concrete_fields)
        is_child = any(target and target._meta.concrete_model in parents for target in targets)
        if is_child or model._meta.concrete_model in encrypted:
            yield model


def _has_encrypted_name(model: type[Model], using: str) -> bool:
    """Return whether ``str()`` reads an encrypted field, for an empty row or for one of the newest."""
    if model.__str__ is Model.__str__:
        return False
    names = [field.attname for field in model._meta.concrete_fields]
    rows = []
    # A missing table, or a model's own code, must not make an erasure fail.
    with suppress(Exception):
        rows.append(model.from_db(using, names, [None] * len(names)))
    with suppress(Exception), transaction.atomic(using=using), stored_values():
        newest = all_rows(model, using).order_by("-pk")
        rows.extend(newest[:_SAMPLE])
        for field in model._meta.concrete_fields:
            if field.is_relation and field.null:
                rows.extend(newest.exclude(**{field.attname: None})[:1])
    for row in rows:
        try:
            with transaction.atomic(using=using):
                name_without_values(row)
        except Exception as error:
            if isinstance(error, ValueHidden):
                return True
    return False


def _rename(entries: QuerySet[Any], model: type[Model], pattern: re.Pattern[str]) -> None:
    __traceback_hide__ = True
    start = f"{default_name(model)} ("
    name = Concat(Value(start), "object_id", Value(")"), output_field=TextField())
    named = entries.exclude(object_repr__startswith=start).exclude(object_id=None)
    names = named.values_list("pk", "object_repr")
    found = [pk for pk, text in names if pattern.search(text)]
    # An update by key locks only these entries, also on MySQL.
    for pks in in_chunks(found):
        entries.filter(pk__in=pks).update(object_repr=Left(name, _NAME_LENGTH))


def _rename_inlines(entries: QuerySet[Any], model: type[Model], pattern: re.Pattern[str]) -> None:
    """Replace the names of the model's objects in the change messages of their parents."""
    __traceback_hide__ = True
    kind = model._meta.verbose_name_raw
    name = default_name(model)
    found = entries.filter(change_message__contains=f'"name": {json.dumps(kind)}, "object": ')
    for pk, text in list(found.values_list("pk", "change_message")):
        with suppress(ValueError, AttributeError, KeyError):  # The project has its own format.
            changes = json.loads(text)
            for details in (details for change in changes for details in change.values()):
                is_named = details.get("name") == kind and not details["object"].startswith(name)
                if is_named and pattern.search(details["object"]):
                    details["object"] = name
            if json.dumps(changes) != text:
                entries.filter(pk=pk).update(change_message=json.dumps(changes))
