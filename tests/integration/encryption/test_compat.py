"""Canaries for the private APIs that the encryption app uses.

If one of them fails after an upgrade, the library has changed. The message names the code to adapt.
"""

from __future__ import annotations

import importlib
import inspect
import sys

import pytest
from django.contrib import admin
from django.contrib.auth.models import Group
from django.core.management.commands import makemigrations, migrate
from django.core.validators import validate_slug
from django.db import connection, transaction
from django.db.migrations.autodetector import MigrationAutodetector
from django.db.migrations.state import ProjectState
from django.db.models import F, IntegerField, Q, Value
from django.db.models.functions import Lower
from django.db.models.sql import Query
from django.db.models.sql.subqueries import UpdateQuery
from django.forms import inlineformset_factory
from django.utils.module_loading import import_string

from django_outbox.encryption import autocomplete, compat
from django_outbox.encryption.autodetector import Autodetector
from django_outbox.encryption.models import KeyMove
from django_outbox.foundation.libraries.compat import insert_statement
from tests.encryptionapp.models import Customer, Order

pytestmark = pytest.mark.canary

AUTOCOMPLETE_VIEW = "django.contrib.admin.views.autocomplete.AutocompleteJsonView"
BASE_ADMIN = "django.contrib.admin.options.BaseModelAdmin"


def changed(what, where):
    return f"{what} has changed in this version of the library. Adapt encryption/{where}."


@pytest.mark.parametrize(
    ("path", "method", "parameters", "where"),
    [
        ("django.db.models.Model", "validate_unique", "exclude", "uniqueness"),
        ("django.db.models.Model", "validate_constraints", "exclude", "uniqueness"),
        ("django.forms.BaseModelFormSet", "validate_unique", "", "uniqueness"),
        ("django.db.models.QuerySet", "bulk_update", "objs fields batch_size", "overwrites"),
        (
            "django.contrib.admin.views.main.ChangeList",
            "get_ordering",
            "request queryset",
            "ordering",
        ),
        (
            "rest_framework.filters.OrderingFilter",
            "get_ordering",
            "request queryset view",
            "ordering",
        ),
        (
            "rest_framework.filters.OrderingFilter",
            "get_template_context",
            "request queryset view",
            "ordering",
        ),
        (
            "django.contrib.admin.options.ModelAdmin",
            "construct_change_message",
            "request form formsets add",
            "admin_log",
        ),
        (
            "django.contrib.admin.options.ModelAdmin",
            "log_deletions",
            "request queryset",
            "admin_log",
        ),
        (
            "django.contrib.admin.options.ModelAdmin",
            "message_user",
            "request message level extra_tags fail_silently",
            "admin_log",
        ),
        (AUTOCOMPLETE_VIEW, "get", "request args kwargs", "autocomplete"),
        (AUTOCOMPLETE_VIEW, "serialize_result", "obj to_field_name", "autocomplete"),
        (BASE_ADMIN, "formfield_for_foreignkey", "db_field request kwargs", "autocomplete"),
        (BASE_ADMIN, "formfield_for_manytomany", "db_field request kwargs", "autocomplete"),
        ("django_filters.OrderingFilter", "filter", "qs value", "ordering"),
        ("rest_framework.serializers.Field", "get_value", "dictionary", "rest_framework"),
        ("rest_framework.serializers.Field", "validate_empty_values", "data", "rest_framework"),
        ("rest_framework.serializers.BooleanField", "to_representation", "value", "rest_framework"),
        (
            "rest_framework.serializers.ModelSerializer",
            "build_standard_field",
            "field_name model_field",
            "rest_framework",
        ),
        (
            "rest_framework.serializers.ModelSerializer",
            "get_unique_together_validators",
            "",
            "rest_framework",
        ),
    ],
)
def test_a_wrapped_method_has_the_expected_parameters(path, method, parameters, where):
    autocomplete.install()
    owner, message = import_string(path), changed(f"{path}.{method}", f"{where}.py")
    assert (owner, method) in compat.wrapped, message
    assert list(inspect.signature(getattr(owner, method)).parameters)[1:] == parameters.split(), (
        message
    )


def test_a_callback_runs_after_the_import_of_its_module(tmp_path, monkeypatch):
    (tmp_path / "watched_module.py").write_text("ANSWER = 42\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    seen = []
    for _ in range(2):
        compat.when_imported("watched_module", lambda module: seen.append(module.ANSWER))
    assert importlib.util.find_spec("watched_module") is not None
    assert seen == []
    module = importlib.import_module("watched_module")
    compat.when_imported("watched_module", lambda module: seen.append("already imported"))
    del sys.modules["watched_module"]
    assert seen == [42, 42, "already imported"]
    assert isinstance(module.__loader__, importlib.machinery.SourceFileLoader)


def test_unique_fields_are_reported_after_django_has_cleared_its_caches():
    Customer._meta._expire_cache()
    reported = [constraint.fields for constraint in Customer._meta.total_unique_constraints]
    assert reported == [("tax_id",)], changed("Options.total_unique_constraints", "compat.py")


@pytest.mark.parametrize(("value", "expected"), [(1, True), (2, False), (None, False)])
def test_a_condition_is_evaluated_without_a_table(database, value, expected):
    found = compat.is_true(Q(n=1), {"n": Value(value, IntegerField())}, "default")
    assert found is expected, changed("Q.check()", "compat.py")


def test_names_are_found_in_conditions_and_expressions():
    found = [compat.names_in(each) for each in (Q(a__gt=F("b")) | ~Q(c=1), Lower("a"), Q())]
    assert found == [{"a", "b", "c"}, {"a"}, set()], changed(
        "Q.referenced_base_fields", "compat.py"
    )


def test_a_path_is_followed_to_its_field():
    found = [compat.field_at(Order, path) for path in ("customer__name__exact", "nothing")]
    expected = [Customer._meta.get_field("name"), None]
    assert found == expected, changed("Query.names_to_path()", "compat.py")


def test_declared_validators_are_kept_apart():
    field = IntegerField(validators=[validate_slug])
    assert "_validators" in vars(field), changed("Field._validators", "compat.py")
    assert compat.declared_validators(field) == [validate_slug]


def test_an_inline_formset_names_its_foreign_key():
    formset = inlineformset_factory(Customer, Order, fields=["number"])()
    assert hasattr(formset, "unique_fields"), changed("BaseModelFormSet.unique_fields", "compat.py")
    assert compat.shared_fields(formset) == {"customer"}


def test_registered_admins_are_found():
    found = list(compat.registered_admins())
    assert admin.site.get_model_admin(Group) in found, changed("AdminSite._registry", "compat.py")


def test_the_commands_use_our_autodetector():
    for module in (makemigrations, migrate):
        message = changed(f"{module.__name__}.Command.autodetector", "compat.py")
        assert issubclass(module.Command.autodetector, Autodetector), message
        assert "self.autodetector(" in inspect.getsource(module), message


def test_the_autodetector_has_the_steps_that_we_extend():
    detector = MigrationAutodetector(ProjectState(), ProjectState())
    detector._detect_changes()
    names = """
        _generate_removed_field _sort_migrations create_altered_constraints generate_removed_fields
        only_relation_agnostic_fields old_field_keys new_field_keys generated_operations
        renamed_fields renamed_models altered_constraints altered_indexes
    """
    for name in names.split():
        assert hasattr(detector, name), changed(f"MigrationAutodetector.{name}", "autodetector.py")


def test_a_query_has_the_attributes_that_we_inspect():
    names = """
        alias_map annotation_select annotations combinator combinator_all combined_queries
        default_cols distinct distinct_fields group_by select selected where
    """
    query = Order.objects.filter(customer__name="a").query
    for name in names.split():
        assert hasattr(query, name), changed(f"Query.{name}", "statements.py")
    # These are read with a default, so their loss would change a refusal without an error.
    join = query.alias_map[Customer._meta.db_table]
    for name in ("join_fields", "parent_alias", "filtered_relation"):
        assert hasattr(join, name), changed(f"Join.{name}", "statements.py")
    assert isinstance(query, Query)
    assert UpdateQuery(Order).values == [], changed("UpdateQuery.values", "statements.py")


def test_connections_keep_their_execute_wrappers_in_a_list(database):
    def wrapper(execute, *args):
        return execute(*args)

    connection.ensure_connection()
    with connection.execute_wrapper(wrapper):
        outermost, *_, innermost = connection.execute_wrappers
    message = changed("BaseDatabaseWrapper.execute_wrappers", "debug.py")
    assert innermost is wrapper, message
    assert outermost.__module__.startswith("django_outbox."), message


def test_a_commit_callback_can_be_put_first(database):
    calls = []
    with transaction.atomic():
        transaction.on_commit(lambda: calls.append("other"))
        compat.on_commit_first(lambda: calls.append("first"), "default")
        with transaction.atomic():
            compat.on_commit_first(lambda: calls.append("rolled back"), "default")
            transaction.set_rollback(True)
    assert calls == ["first", "other"], changed("run_on_commit", "compat.py")


def test_reversion_tells_which_fields_it_stores():
    import reversion

    assert compat.versioned_fields(Customer) == ()
    reversion.register(Customer, fields=["tax_id"])
    try:
        assert compat.versioned_fields(Customer) == ("tax_id",), "adapt compat.versioned_fields"
    finally:
        reversion.unregister(Customer)


def test_an_insert_of_several_rows_is_one_statement(database):
    rows = [KeyMove(str(number), "old", "new", "label") for number in range(2)]
    sql, params = insert_statement(rows, KeyMove._meta.concrete_fields, "default")
    with connection.cursor() as cursor:
        cursor.execute(sql, params)
    assert KeyMove.objects.count() == 2


def test_the_test_environment_is_recognised():
    assert compat.is_under_test()
