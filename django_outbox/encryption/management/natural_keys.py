"""Find the natural keys that would make a dump impossible to load.

``loaddata`` searches for a row by the values of its natural key, which it cannot do with ciphertext
or with an erased value. ``natural_key()`` is the project's code and may follow relations, so only
calling it shows what it returns.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any

from django.apps import apps
from django.core.management.utils import parse_apps_and_model_labels
from django.db import router
from django.db.models import Model, QuerySet

from django_outbox.encryption.masking import MASK, StoredValue
from django_outbox.encryption.subjects import Erased


def model_with_unusable_key(
    labels: Collection[str], options: Mapping[str, Any]
) -> type[Model] | None:
    """Return a model of which ``dumpdata`` would use such a natural key, or None.

    ``labels`` are the command's arguments in lower case, and ``options`` are its options.
    """
    if not (options["use_natural_primary_keys"] or options["use_natural_foreign_keys"]):
        return None
    for dumped in _dumped_rows(labels, options):
        for rows in _named_by_natural_key(dumped, options):
            with suppress(Exception):  # Django meets the same error, and decides what it means.
                if any(_is_unusable(row.natural_key()) for row in rows.iterator(chunk_size=2000)):
                    model: type[Model] = rows.model
                    return model
    return None


def _dumped_rows(labels: Collection[str], options: Mapping[str, Any]) -> Iterator[QuerySet[Any]]:
    excluded_models, excluded_apps = parse_apps_and_model_labels(options["exclude"])
    for model in apps.get_models():
        meta = model._meta
        if labels and {meta.label.lower(), meta.app_label.lower()}.isdisjoint(labels):
            continue
        if model in excluded_models or meta.app_config in excluded_apps:
            continue
        if meta.proxy or not router.allow_migrate_model(options["database"], model):
            continue
        manager = model._base_manager if options["use_base_manager"] else model._default_manager
        rows = manager.using(options["database"])
        if pks := options["primary_keys"]:
            rows = rows.filter(pk__in=[pk.strip() for pk in pks.split(",")])
        yield rows


def _named_by_natural_key(
    dumped: QuerySet[Any], options: Mapping[str, Any]
) -> Iterator[QuerySet[Any]]:
    """Yield the dumped rows and the rows that they refer to, if natural keys identify them."""
    model = dumped.model
    is_searched = hasattr(model._default_manager, "get_by_natural_key")
    if options["use_natural_primary_keys"] and hasattr(model, "natural_key") and is_searched:
        yield dumped
    if not options["use_natural_foreign_keys"]:
        return
    meta = model._meta
    many = [
        each for each in meta.local_many_to_many if each.remote_field.through._meta.auto_created
    ]
    for field in (*meta.local_fields, *many):
        if field.serialize and hasattr(field.related_model, "natural_key"):
            referred = {f"{field.target_field.name}__in": dumped.values(field.name)}
            yield field.related_model._base_manager.using(dumped.db).filter(**referred)


def _is_unusable(key: object) -> bool:
    if isinstance(key, tuple | list):
        return any(map(_is_unusable, key))
    # Ciphertext that natural_key() has converted to text is a mask.
    return isinstance(key, StoredValue | Erased) or (isinstance(key, str) and MASK in key)
