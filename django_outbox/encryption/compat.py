"""The encryption app's uses of private APIs, and its helpers for patching other libraries.

Each function here depends on something that its library does not promise to keep.
``tests/integration/encryption/test_compat.py`` has a canary test for each, and for the attributes
of ``Query`` that ``guards/statements.py`` reads. docs/decisions/encryption.md explains why the public
APIs are not enough.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

from django.apps import apps
from django.core.checks import CheckMessage
from django.core.exceptions import FieldError
from django.db import connections, transaction
from django.db.models import Case, Field, Model, Q, UniqueConstraint, Value, When
from django.db.models.constants import LOOKUP_SEP
from django.db.models.lookups import Exact
from django.db.models.options import Options
from django.db.models.sql import Query
from django.utils.functional import cached_property

from django_outbox.foundation.libraries.guards import needs, patching, skip
from django_outbox.foundation.libraries.import_hooks import after_import
from django_outbox.foundation.libraries.names import (
    ENCRYPTION,
    PLAINTEXT_CHECKS,
    UNIQUE_INDEXES,
)

#: The parameters of ``bulk_create()`` after ``objs``.
BULK_CREATE_OPTIONS = (
    "batch_size",
    "ignore_conflicts",
    "update_conflicts",
    "update_fields",
    "unique_fields",
)


def check_private_names(**kwargs: Any) -> list[CheckMessage]:
    """Report the private names that this app needs, but that the installed libraries lack."""
    from django_outbox.foundation.libraries.missing import check_features

    return check_features(ENCRYPTION)


# Extending methods of other libraries.

#: The (class, method name) of every method that ``wrap`` has patched.
wrapped: set[tuple[type, str]] = set()
_applied: set[tuple[type, str, str]] = set()


@patching(ENCRYPTION)
def wrap(owner: type, name: str, wrapper: Callable[..., Any]) -> None:
    """Patch a method of a class so that it calls ``wrapper(original, self, ...)`` instead.

    Do nothing if the method is already patched with a wrapper from the same module.
    """
    if (owner, name, wrapper.__module__) in _applied:
        return
    _applied.add((owner, name, wrapper.__module__))
    original = getattr(owner, name)

    @wraps(original)
    def method(*args: Any, **kwargs: Any) -> Any:
        __traceback_hide__ = True
        return wrapper(original, *args, **kwargs)

    setattr(owner, name, method)
    wrapped.add((owner, name))


def when_imported(name: str, callback: Callable[[Any], None]) -> None:
    """Call ``callback(module)`` as soon as the module has been imported, without importing it.

    Django REST framework is slow to import, and processes such as the relay never need it.
    """
    after_import(name, patching(ENCRYPTION)(callback))


# Models and fields.


@needs(UNIQUE_INDEXES, otherwise=skip)
def report_unique_fields(names_of: Callable[[type[Model]], list[str]]) -> None:
    """Make Django treat certain fields as unique, although their columns have no constraint.

    ``names_of`` returns those fields for a model. They are encrypted fields whose blind index is
    unique.

    The check of ``USERNAME_FIELD``, ``createsuperuser`` and ``in_bulk()`` read
    ``Options.total_unique_constraints``. Migrations and the schema editor do not.
    """
    name = "total_unique_constraints"
    if (Options, name) in wrapped:
        return
    original = getattr(Options, name).func

    def with_unique_fields(meta: Any) -> list[UniqueConstraint]:
        added = (UniqueConstraint(fields=[each], name=each) for each in names_of(meta.model))
        return [*original(meta), *added]

    replacement = cached_property(with_unique_fields)
    replacement.__set_name__(Options, name)
    setattr(Options, name, replacement)
    wrapped.add((Options, name))
    for model in apps.get_models():
        vars(model._meta).pop(name, None)


def is_true(condition: Q, values: dict[str, Any], using: str) -> bool:
    """Return whether the database evaluates the condition as true for these field values.

    A result of NULL counts as false.
    """
    __traceback_hide__ = True
    # Versions of Django differ in how Q.check() treats NULL, so convert the result to 1 or 0 first.
    outcome = Case(When(condition, then=Value(1)), default=Value(0))
    return Q(Exact(outcome, Value(1))).check(values, using=using)


def names_in(expression: Any) -> set[str]:
    """Return the names of the fields that a condition or an expression refers to."""
    return set(Q(expression).referenced_base_fields)


def field_at(model: type[Model], path: str) -> Any:
    """Return the field at the end of a path such as ``customer__name__exact``, or None."""
    query = Query(model)
    try:
        found = query.names_to_path(path.split(LOOKUP_SEP), query.get_meta(), fail_on_missing=False)
    except FieldError:
        return None
    return found[1]


def declared_validators(field: Field[Any, Any]) -> list[Any]:
    """Return the validators that were passed to the field."""
    return list(vars(field)["_validators"])


@needs(UNIQUE_INDEXES, otherwise=lambda _: set())
def shared_fields(formset: Any) -> set[str]:
    """Return the fields that a formset fills in itself, such as the foreign key of an inline."""
    return set(formset.unique_fields)


@needs(PLAINTEXT_CHECKS, otherwise=list)
def registered_admins() -> list[Any]:
    """Return the ``ModelAdmin`` instances of every admin site."""
    from django.contrib.admin.sites import all_sites  # The admin is optional.

    return [admin for site in all_sites for admin in site._registry.values()]


# Migrations.


def extend_autodetector(extension: type) -> None:
    """Make ``makemigrations`` and ``migrate`` use ``extension``, a subclass of Django's autodetector.

    This patches Django's commands. The documented way is to subclass them and set
    ``Command.autodetector``, but only one app can override a command, and packages such as
    django-tenants already do.
    """
    from django.core.management.commands import makemigrations, migrate

    found: Any = makemigrations.Command.autodetector
    if not issubclass(found, extension):
        # Another app's autodetector stays in force as a base class.
        is_stock = issubclass(extension, found)
        found = extension if is_stock else type("Autodetector", (extension, found), {})
    for module in (makemigrations, migrate):
        # Later apps subclass the module's MigrationAutodetector, not the command's attribute.
        module.MigrationAutodetector = module.Command.autodetector = found  # type: ignore[attr-defined]
    # The migrate command of django-tenants sets its own autodetector, and Django requires
    # makemigrations and migrate to use the same one.
    when_imported(
        "django_tenants.management.commands.migrate_schemas",
        lambda module: setattr(
            module.MigrateSchemasCommand, "autodetector", makemigrations.Command.autodetector
        ),
    )


class AutodetectorHooks:
    """A mixin that gives public hooks to the private methods of Django's migration autodetector.

    List it before ``MigrationAutodetector`` in the base classes.
    """

    def remove_field(self, app_label: str, model_name: str, name: str) -> None:
        """Add a ``RemoveField`` operation."""
        self._generate_removed_field(app_label, model_name, name)  # type: ignore[attr-defined]  # a mixin

    def reorder_operations(self) -> None:
        """Reorder ``generated_operations`` after Django has sorted them. Override this hook."""

    def _sort_migrations(self) -> None:
        super()._sort_migrations()  # type: ignore[misc]  # a mixin
        self.reorder_operations()

    def _get_generated_field_dependencies_for_removed_field(
        self, app_label: str, model_name: str, field_name: str
    ) -> list[Any]:
        """Work around the ``KeyError`` in Django 6 if the removed field's model is also renamed."""
        before = self.renamed_models.get((app_label, model_name), model_name)  # type: ignore[attr-defined]  # a mixin
        found = super()._get_generated_field_dependencies_for_removed_field(  # type: ignore[misc]  # a mixin
            app_label, before, field_name
        )
        return [dependency._replace(model_name=model_name) for dependency in found]


# Transactions.


def is_in_test_case(using: str) -> bool:
    """Return whether the database with this alias is in the transaction of a ``TestCase``."""
    blocks: list[Any] = connections[using].atomic_blocks
    return any(getattr(block, "_from_testcase", False) for block in blocks[:1])


def is_historical(model: type[Model]) -> bool:
    """Return whether a migration has built the model from its state."""
    return model.__module__ == "__fake__"


def is_under_test() -> bool:
    """Return whether a test runner has called ``setup_test_environment()`` in this process."""
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")


def on_commit_first(callback: Callable[[], object], using: str) -> None:
    """Run the callback after the open transaction commits, before all other such callbacks."""
    transaction.on_commit(callback, using=using)
    # captureOnCommitCallbacks() finds the new callbacks by their position in the list.
    if not is_in_test_case(using):
        callbacks = connections[using].run_on_commit
        callbacks.insert(0, callbacks.pop())


@needs(PLAINTEXT_CHECKS, otherwise=lambda _: ())
def versioned_fields(model: type[Model]) -> tuple[str, ...]:
    """Return the names of the model's fields that django-reversion stores in each version."""
    from reversion import revisions  # The package is optional.

    return tuple(revisions._get_options(model).fields) if revisions.is_registered(model) else ()


def row_of_version(version: Any) -> Any:
    """Return the instance that django-reversion saves when it reverts to this version."""
    return version._object_version.object


def known_parents(queryset: Any) -> list[Any]:
    """Return the instances that a reverse manager assigns to the foreign keys of the queryset's rows."""
    return [each for known in queryset._known_related_objects.values() for each in known.values()]


def loaded_relatives(instance: Any) -> list[Any]:
    """Return the related instances that are cached on this one, and so are pickled with it."""
    relatives = list(instance._state.fields_cache.values())
    for prefetched in getattr(instance, "_prefetched_objects_cache", {}).values():
        relatives += getattr(prefetched, "_result_cache", None) or ()
    return relatives


@needs(PLAINTEXT_CHECKS, otherwise=lambda _: False)
def is_cached_by_cacheops(model: type[Model]) -> bool:
    """Return whether django-cacheops stores the model's rows without a call of ``cache()``."""
    from cacheops.conf import model_profile  # The package is optional.

    profile = model_profile(model)
    return bool(profile and (profile["ops"] & {"get", "fetch"} or profile.get("cache_on_save")))


@needs(PLAINTEXT_CHECKS, otherwise=lambda _: False)
def is_cached_by_cachalot(model: type[Model]) -> bool:
    """Return whether django-cachalot stores the model's rows."""
    from cachalot.utils import is_cachable  # The package is optional.

    return bool(is_cachable(model._meta.db_table))
