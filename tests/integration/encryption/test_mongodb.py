"""What encrypted fields need on MongoDB alone. The other files here ask it what they ask every database."""

from __future__ import annotations

from typing import Any

import pytest
from django.core.exceptions import FieldError
from django.db import IntegrityError, connection, migrations, models
from django.db.migrations.state import ProjectState
from django.db.models import Count, Q, Value
from django.db.models.functions import Cast, Coalesce
from django.db.models.sql import UpdateQuery
from django.test.utils import isolate_apps

from django_outbox.encryption import BlindIndexField, EncryptedCharField, checks
from tests.encryptionapp.models import Customer, Order
from tests.integration.encryption.conftest import stored
from tests.support.databases import on_mongodb

pytestmark = [
    on_mongodb,
    pytest.mark.usefixtures("database"),
]


def test_a_literal_in_an_expression_is_encrypted_or_refused() -> None:
    row = Customer.objects.create(tax_id=Value("# 1"))
    assert Customer.objects.get(tax_id="1").tax_id_index == row.tax_id_index
    Customer.objects.update(tax_id=Cast(Value("# 2"), models.TextField()))
    assert Customer.objects.get(tax_id="2").tax_id == "# 2"
    assert "# 2" not in (stored(row, "tax_id") or "")
    with pytest.raises(FieldError, match=r"MongoDB.*Coalesce"):
        Customer.objects.create(tax_id=Coalesce(Value(None), Value("# 3")))


@pytest.mark.parametrize("name", ["tax_id", "surname"])
def test_a_blind_index_lookup_uses_an_index_scan_whether_unique_or_not(name: str) -> None:
    plan = Customer.objects.filter(**{name: "1"}).explain()
    assert "IXSCAN" in plan
    assert "COLLSCAN" not in plan


def test_values_are_found_after_migrations_that_write_them_or_their_index() -> None:
    state = ProjectState()

    def migrate(*operations: Any) -> Any:
        nonlocal state
        migration = migrations.Migration("next", "shop")
        migration.operations = list(operations)
        with connection.schema_editor() as editor:
            state = migration.apply(state, editor)
        return state.apps.get_model("shop", "Card").objects

    fields = [
        ("id", models.IntegerField(primary_key=True)),
        ("code", EncryptedCharField(max_length=9, null=True)),
        ("index", BlindIndexField("code")),
    ]
    cards = migrate(migrations.CreateModel("Card", fields))
    cards.create(id=1, code="one")
    cards.create(id=2)
    cards = migrate(
        migrations.AlterField("card", "code", EncryptedCharField(max_length=9, default="two"))
    )
    assert cards.get(code="two").pk == 2
    cards = migrate(
        migrations.RemoveField("card", "index"),
        migrations.AddField("card", "index", BlindIndexField("code", unique=True)),
        migrations.RenameField("card", "index", "code_index"),
        migrations.AddField("card", "pin", EncryptedCharField(max_length=9, default="a secret")),
    )
    assert cards.get(code="one").pin == "a secret"
    assert "a secret" not in str([*connection.get_collection("shop_card").find()])


def test_a_row_created_with_a_value_expression_can_be_saved_again_and_null_is_refused() -> None:
    Customer.objects.create(notes=Value("once")).save()
    assert Customer.objects.get().notes == "once"
    with pytest.raises(IntegrityError):
        Customer.objects.create(notes=Value(None))


@pytest.mark.parametrize("name", ["name", "tax_id"])
def test_a_plain_set_update_as_queryable_encryption_sends_it_updates_the_blind_index(
    name: str,
) -> None:
    row = Customer.objects.create(tax_id="1")
    query = UpdateQuery(Customer)
    query.add_update_values({name: "2"})
    query.get_initial_alias()
    compiler: Any = query.get_compiler("default")
    field: Any = Customer._meta.get_field(name)
    compiler.update({}, {"$set": {name: field.get_db_prep_save("2", connection)}})
    assert Customer.objects.get(**{name: "2"}) == row


def test_a_look_up_beside_an_aggregate_finds_its_rows() -> None:
    row = Customer.objects.create(tax_id="1")
    order = Order.objects.create(customer=row, number=1)
    customers = Customer.objects.only("name").annotate(n=Count("orders"))
    assert list(customers.filter(Q(n=7) | Q(tax_id="1"))) == [row]
    assert not customers.exclude(n=1, tax_id="1")
    orders = Order.objects.annotate(n=Count("pk"))
    assert list(orders.filter(Q(n=7) | Q(customer__tax_id="1"))) == [order]


def refusals() -> str:
    return " ".join(f"{m.msg} {m.hint}" for m in checks.check_models() if m.id.endswith("E033"))


def test_without_the_app_for_mongodb_encrypted_fields_are_refused(settings: Any) -> None:
    assert not refusals()
    settings.INSTALLED_APPS = [a for a in settings.INSTALLED_APPS if a != "django_outbox.mongodb"]
    assert "Add 'django_outbox.mongodb'" in refusals()


def test_allow_plaintext_is_refused_for_a_field_that_is_not_text(rings: Any) -> None:
    rings(ALLOW_PLAINTEXT=["encryptionapp.everything.email"])
    assert not refusals()
    rings(ALLOW_PLAINTEXT=["encryptionapp.everything.date"])
    assert "Everything.date" in refusals()
    assert "ALLOW_PLAINTEXT" in refusals()


def test_an_encrypted_field_of_an_embedded_model_is_refused(monkeypatch: Any) -> None:
    from django_mongodb_backend.models import EmbeddedModel

    with isolate_apps("tests.encryptionapp") as apps:

        class Address(EmbeddedModel):
            street = EncryptedCharField(max_length=50)

            class Meta:
                app_label = "encryptionapp"

        monkeypatch.setattr(checks, "apps", apps)
        assert "Address.street" in refusals()
