"""``outbox_reencrypt`` converts the values of a context that a field no longer has."""

from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import migrations, models

from django_outbox.encryption import EncryptedTextField, crypto
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.conversion.lineage import Lineage
from django_outbox.encryption.conversion.stored_checks import check_stored
from django_outbox.encryption.exceptions import DecryptionFailed
from tests.encryptionapp.models import Customer, Everything
from tests.integration.encryption.conftest import put_stored, stored
from tests.support.databases import on_every_database

pytestmark = [pytest.mark.slow, on_every_database, pytest.mark.usefixtures("database")]

COLUMN = "encryptionapp.customer.tax_id"


def reencrypt(*arguments):
    out = StringIO()
    call_command("outbox_reencrypt", *arguments, "--database=default", stdout=out, stderr=out)
    return out.getvalue()


def with_context(context, text, model=Customer, name="tax_id"):
    row = model.objects.create()
    put_stored(row, name, crypto.seal(text.encode(), keyring().primary, context))
    return row


def test_the_values_of_a_named_context_become_readable_and_are_found():
    old = [with_context("crm.client.vat", text) for text in ("1-1", "2-2", "3-3")]
    with pytest.raises(CommandError, match="--from-context"):
        reencrypt(COLUMN)
    before = stored(old[0], "tax_id")
    assert "3 would be converted" in reencrypt(COLUMN, "--from-context=crm.client.vat", "--dry-run")
    assert stored(old[0], "tax_id") == before
    new = Customer.objects.create(tax_id="44")
    untouched = stored(new, "tax_id")
    reencrypt(COLUMN, "--from-context=crm.client.vat", "--batch-size=2")
    assert [Customer.objects.get(tax_id=n).tax_id for n in ("11", "33")] == ["1-1", "3-3"]
    assert stored(new, "tax_id") == untouched


def test_a_value_of_another_column_is_converted_only_on_request():
    row = Customer.objects.create(notes="7391")
    put_stored(row, "tax_id", stored(row, "notes"))
    with pytest.raises(CommandError):
        reencrypt(COLUMN)
    with pytest.raises(DecryptionFailed):
        Customer.objects.get()
    [error] = check_stored(databases=["default"])
    reencrypt(*error.hint.partition("outbox_reencrypt ")[2].split())
    assert Customer.objects.get(tax_id="7391") == row


def test_a_duplicate_that_the_two_contexts_have_hidden_is_reported_and_kept():
    row = with_context("old", "11")
    Customer.objects.create(tax_id="1-1")
    before = stored(row, "tax_id")
    with pytest.raises(CommandError, match="1 value is left"):
        reencrypt(COLUMN, "--from-context=old")
    assert stored(row, "tax_id") == before


def test_a_value_of_another_type_gets_the_fields_format_but_is_not_changed():
    number = with_context("old", "007", Everything, "integer")
    exact = with_context("old", "1.005", Everything, "decimal")
    reencrypt("encryptionapp.everything.integer", "--from-context=old")
    reencrypt("encryptionapp.everything.decimal", "--from-context=old")
    assert Everything.objects.get(integer=7) == number
    assert str(Everything.objects.get(pk=exact.pk).decimal) == "1.005"
    with_context("old", "seven", Everything, "integer")
    with pytest.raises(CommandError, match="1 value is left"):
        reencrypt("encryptionapp.everything.integer", "--from-context=old")


@pytest.mark.parametrize("sources", [(), ("encryptionapp.customer",)])
def test_a_context_is_named_for_one_field(sources):
    with pytest.raises(CommandError, match="exactly one field"):
        reencrypt(*sources, "--from-context=old")


def test_former_contexts_follow_the_column_and_leave_out_those_of_other_columns():
    def field(context):
        return EncryptedTextField(context=context)

    migration = migrations.Migration("all", "encryptionapp")
    key = ("id", models.BigAutoField(primary_key=True))
    table = {"db_table": "encryptionapp_client"}
    migration.operations = [
        migrations.CreateModel("Person", [key, ("vat", field("first")), ("tax_id", field("gone"))]),
        migrations.RemoveField("Person", "tax_id"),
        migrations.AlterField("Person", "vat", field("encryptionapp.customer.notes")),
        migrations.AlterField("Person", "vat", field("second")),
        migrations.RenameModel("Person", "Client"),
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.DeleteModel("Client"),
                migrations.CreateModel("Customer", [key, ("vat", field(None))], table),
            ]
        ),
        migrations.RenameField("Customer", "vat", "tax_id"),
    ]
    former = Lineage([], [migration]).former_contexts(Customer._meta.get_field("tax_id"))
    names = [f"encryptionapp.{model}.vat" for model in ("client", "customer", "person")]
    assert former == [*names, "first", "second"]
