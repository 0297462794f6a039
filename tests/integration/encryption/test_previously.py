"""A field reads what other libraries wrote, and ``outbox_reencrypt`` converts it."""

from __future__ import annotations

from ast import literal_eval
from decimal import Decimal
from io import StringIO

import pytest
from django.core import checks, serializers
from django.core.exceptions import FieldError
from django.core.management import CommandError, call_command
from django.test import override_settings

from django_outbox.encryption import EncryptedTextField, Undecryptable, rotation, stored_values
from django_outbox.encryption.decryptors import EncryptedModelFields, FernetEncryptedFields
from django_outbox.encryption.exceptions import DecryptionFailed, PlaintextFound, ValueWouldChange
from django_outbox.encryption.scanning.row_writer import RowWriter
from tests.encryptionapp.models import Customer, Everything
from tests.integration.encryption.conftest import put_stored, stored
from tests.support.databases import on_every_database_and_mongodb
from tests.support.other_libraries import LIBRARIES

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("closed_cursors")]

DECRYPTORS = {
    "django-encrypted-model-fields": EncryptedModelFields(),
    "django-fernet-encrypted-fields": FernetEncryptedFields(),
}
SURNAME = "encryptionapp.customer.surname"
VECTOR = LIBRARIES["django-encrypted-model-fields"]["vectors"][0]


class Reversed:
    def decrypt(self, stored, field):
        if stored == "rev:bad":
            raise ValueError("Lovelace")
        return stored.removeprefix("rev:")[::-1] if stored.startswith("rev:") else None


@pytest.fixture(autouse=True)
def old_settings(settings):
    for library in DECRYPTORS:
        for name, value in LIBRARIES[library]["settings"].items():
            setattr(settings, name, value)


@pytest.fixture
def previously(monkeypatch):
    def give(model, name, *decryptors):
        monkeypatch.setattr(model._meta.get_field(name), "previously", decryptors)

    return give


@pytest.fixture
def row(database, previously):
    row = Customer.objects.create()
    put_stored(row, "surname", VECTOR["stored"])
    previously(Customer, "surname", Reversed(), EncryptedModelFields())
    return row


def reencrypt(source=SURNAME, errors=None):
    call_command("outbox_reencrypt", source, stdout=StringIO(), stderr=errors or StringIO())


def check_ids(**options):
    return {each.id.rpartition(".")[2] for each in checks.run_checks(**options)}


@on_every_database_and_mongodb
@pytest.mark.parametrize("library", DECRYPTORS)
def test_every_value_that_the_previous_library_wrote_is_read_and_converted(
    database, previously, library, settings
):
    settings.TIME_ZONE = "Asia/Tokyo"
    expected = []
    for vector in LIBRARIES[library]["vectors"]:
        name = vector["field"].removesuffix("Field").lower()
        row = Everything.objects.create()
        put_stored(row, name, vector["stored"])
        previously(Everything, name, DECRYPTORS[library])
        back = vector.get("library_reads_back")
        value = literal_eval(back) if back else vector["clear"]
        expected.append((row.pk, name, Everything._meta.get_field(name).to_python(value)))

    def read():
        return [(pk, n, getattr(Everything.objects.get(pk=pk), n)) for pk, n, _ in expected]

    assert read() == expected
    reencrypt("encryptionapp.everything")
    for _, name, _ in expected:
        previously(Everything, name)
    assert read() == expected


@on_every_database_and_mongodb
def test_blind_index_lookups_are_refused_until_previously_is_removed(row, previously):
    name = VECTOR["clear"]
    for rows in (
        Customer.objects.filter(surname=name),
        Customer.objects.filter(surname__iexact=name),
        Customer.objects.exclude(surname__in=[name]),
    ):
        with pytest.raises(FieldError, match="previously"):
            list(rows)
    assert Customer.objects.filter(surname__isnull=False).count() == 1
    reencrypt()
    previously(Customer, "surname")
    assert Customer.objects.get(surname=name) == row


def test_a_write_during_the_conversion_is_not_overwritten(row, monkeypatch):
    write = RowWriter.write

    def after_the_application(*arguments):
        Customer.objects.update(surname="newer")
        return write(*arguments)

    monkeypatch.setattr(RowWriter, "write", after_the_application)
    reencrypt()
    assert Customer.objects.get().surname == "newer"


def test_saving_a_row_converts_the_previous_librarys_ciphertext(row):
    Customer.objects.get().save()
    assert "|ob1." in stored(row, "surname")
    assert Customer.objects.get().surname == VECTOR["clear"]


@pytest.mark.parametrize("text", ["rev:bad", "plain", VECTOR["stored"][:-8] + "AAAAAAA="])
def test_a_value_that_no_decryptor_reads_is_an_error_and_is_left_unchanged(row, rings, text):
    put_stored(row, "surname", text)
    with pytest.raises(DecryptionFailed) as raised:
        Customer.objects.get()
    assert (raised.value.place, raised.value.pk) == (SURNAME, row.pk)
    assert "Lovelace" not in str(raised.value)
    with pytest.raises(CommandError):
        reencrypt()
    rings(ON_ERROR="sentinel")
    read = Customer.objects.get()
    assert isinstance(read.surname, Undecryptable)
    read.save()
    assert stored(row, "surname") == text


def test_allow_plaintext_can_be_combined_with_previously(row, rings):
    rings(ALLOW_PLAINTEXT=[SURNAME])
    for text in ("plain", "rev:adA"):
        put_stored(Customer.objects.create(), "surname", text)
    reencrypt()
    rings()
    surnames = Customer.objects.order_by("pk").values_list("surname", flat=True)
    assert list(surnames) == [VECTOR["clear"], "plain", "Ada"]


@pytest.mark.parametrize("allowed", [[], [SURNAME]])
@pytest.mark.parametrize(
    ("text", "clear"), [(VECTOR["stored"], VECTOR["clear"]), ("rev:ecalevoL", "Lovelace")]
)
def test_a_dump_has_no_plaintext_and_can_be_loaded(row, rings, allowed, text, clear):
    rings(ALLOW_PLAINTEXT=allowed)
    put_stored(row, "surname", text)
    with stored_values():
        dump = serializers.serialize("json", Customer.objects.all())
        assert clear not in dump
        next(serializers.deserialize("json", dump)).save()
    assert Customer.objects.get().surname == clear


def test_decryptors_try_the_previous_librarys_fallback_keys(settings):
    field = EncryptedTextField()
    secret, salts, key = settings.SECRET_KEY, settings.SALT_KEY, settings.FIELD_ENCRYPTION_KEY
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = "newer", [secret]
    settings.FIELD_ENCRYPTION_KEY = ["A" * 43 + "=", key]
    given = [EncryptedModelFields(key), FernetEncryptedFields(secret, salts[0])]
    for (library, by_settings), by_arguments in zip(DECRYPTORS.items(), given, strict=True):
        vector = LIBRARIES[library]["vectors"][0]
        for decryptor in (by_settings, by_arguments):
            assert decryptor.decrypt(vector["stored"], field) == vector["clear"]


def test_system_checks_report_each_stage_of_the_move_from_another_library(
    row, previously, settings
):
    models = {"tags": [checks.Tags.models]}
    database = {"tags": [checks.Tags.database], "databases": ["default"]}
    assert check_ids(**models) == set()
    assert "E062" not in check_ids(**database)
    previously(Customer, "surname")
    assert "E062" in check_ids(**database)
    with pytest.raises(PlaintextFound):
        Customer.objects.get()
    previously(Customer, "tax_id", EncryptedModelFields())
    assert check_ids(**models) == {"E060"}
    with pytest.raises(FieldError):
        Customer.objects.create(tax_id="1")


@pytest.mark.parametrize("key", [None, "too short"])
def test_an_unusable_old_key_is_an_error_only_while_values_need_it(row, settings, key):
    def is_refused():
        return "E061" in check_ids(tags=[checks.Tags.database], databases=["default"])

    assert not is_refused()
    settings.FIELD_ENCRYPTION_KEY = key
    assert is_refused()
    assert "E061" not in check_ids()  # An image is built without keys.
    with override_settings(OUTBOX_ENCRYPTION={}):
        assert not is_refused()
    Customer.objects.update(surname="Lovelace")
    assert not is_refused()


@pytest.mark.parametrize("wrong", [EncryptedModelFields(), [EncryptedModelFields], ["key"]])
def test_previously_must_be_a_list_of_decryptors(database, wrong):
    with pytest.raises(TypeError, match="previously"):
        EncryptedTextField(previously=wrong)


def test_outbox_reencrypt_prints_no_terminal_control_characters(database, monkeypatch):
    pk = "a\n\x1b[2J\u202e"
    result = rotation.Result(left=1, failures={pk: str(DecryptionFailed("damaged", pk=pk))})
    monkeypatch.setattr(rotation, "reencrypt_together", lambda *arguments: [result])
    errors = StringIO()
    with pytest.raises(CommandError):
        reencrypt(errors=errors)
    assert all(line.isprintable() and "[2J" in line for line in errors.getvalue().splitlines())
    assert errors.getvalue()


def test_a_float_is_not_rounded_on_its_way_into_a_decimal_field(database, previously):
    old = FernetEncryptedFields()
    previously(Everything, "decimal", old)
    long, short = Everything.objects.create(), Everything.objects.create()
    token = old.fernet().encrypt(b"52.520008").decode()
    put_stored(long, "decimal", token)
    put_stored(short, "decimal", old.fernet().encrypt(b"1.5000000").decode())
    errors = StringIO()
    with pytest.raises(CommandError):
        reencrypt("encryptionapp.everything.decimal", errors)
    assert "decimal_places" in errors.getvalue()
    assert "52.5" not in errors.getvalue()
    assert stored(short, "decimal").startswith("ob1.")
    long.refresh_from_db()
    assert long.decimal == Decimal("52.520008")
    with pytest.raises(ValueWouldChange):
        long.save()
    assert stored(long, "decimal") == token
    long.decimal = round(long.decimal, 2)
    long.save()
    reencrypt("encryptionapp.everything.decimal")
