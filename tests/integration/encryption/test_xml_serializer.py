"""Django's XML serializer treats encrypted JSON like plain JSON."""

import pytest
from django.core import serializers

from tests.encryptionapp.models import Everything


def read(xml):
    [loaded] = serializers.deserialize("xml", xml)
    return loaded.object.json


@pytest.mark.parametrize("value", [{"a": [1, None]}, [], "text", "12", "", 12, False, None])
def test_a_value_is_read_back(value):
    loaded = read(serializers.serialize("xml", [Everything(pk=1, json=value)]))
    assert (loaded, type(loaded)) == (value, type(value))


@pytest.mark.parametrize(
    ("attribute", "expected"), [('type="JSONField"', 12), ("", 12), ('type="TextField"', "12")]
)
def test_a_fixture_of_the_plain_field_is_parsed_and_the_text_of_a_release_is_not(
    attribute, expected
):
    field = f'<field name="json" {attribute}>12</field>'
    row = f'<object model="encryptionapp.everything" pk="1">{field}</object>'
    assert read(f"<django-objects>{row}</django-objects>") == expected
