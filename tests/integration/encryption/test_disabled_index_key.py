"""A lookup cannot find the tags of a disabled index key, and must say so."""

from tests.encryptionapp.models import Customer
from tests.integration.encryption.conftest import entry


def test_a_lookup_warns_once_of_a_disabled_index_key(database, rings, caplog):
    def warnings():
        return [each for each in caplog.records if each.event == "index_key_disabled"]

    Customer.objects.create(tax_id="4711", notes="", surname=None)
    rows = Customer.objects.filter(tax_id="4711")
    rings(index=[entry("i2"), entry("i1", "retired")])
    assert rows.count() == 1
    assert warnings() == []

    rings(index=[entry("i2"), entry("i1", "disabled")])
    assert rows.count() == 0
    assert rows.count() == 0
    [warning] = warnings()
    assert "'i1'" in warning.getMessage()
    assert "4711" not in caplog.text
