"""Register the encrypted fields with packages that look up a field by its exact class.

Each package has its own map of field classes. An entry that the project has made takes precedence.
"""

from __future__ import annotations

from typing import Any

from django.db import models

from django_outbox.encryption import compat, field_types
from django_outbox.encryption.blind_index import BlindIndexField

#: The Django field that has the same values as each encrypted field.
_PLAIN_FIELDS: dict[type, type] = {
    field_types.EncryptedBinaryField: models.BinaryField,
    field_types.EncryptedBooleanField: models.BooleanField,
    field_types.EncryptedCharField: models.CharField,
    field_types.EncryptedDateField: models.DateField,
    field_types.EncryptedDateTimeField: models.DateTimeField,
    field_types.EncryptedDecimalField: models.DecimalField,
    field_types.EncryptedEmailField: models.EmailField,
    field_types.EncryptedIntegerField: models.IntegerField,
    field_types.EncryptedJSONField: models.JSONField,
    field_types.EncryptedTextField: models.TextField,
}


def install() -> None:
    """Register the fields with each package if and when the project imports it."""
    compat.when_imported("model_bakery.generators", _register_with_bakery)
    compat.when_imported("graphene_django.converter", _register_with_graphene)
    compat.when_imported(
        "strawberry_django.fields.types", lambda module: _add_fields(module.field_type_map)
    )


def _add_fields(by_class: dict[type, Any]) -> None:
    for encrypted, plain in _PLAIN_FIELDS.items():
        if plain in by_class:
            by_class.setdefault(encrypted, by_class[plain])


def _register_with_bakery(generators: Any) -> None:
    # generators.add() would take precedence over the project's BAKER_CUSTOM_FIELDS_GEN.
    _add_fields(generators.default_mapping)
    generators.default_mapping.setdefault(BlindIndexField, lambda: None)  # For _fill_optional.


def _register_with_graphene(converter: Any) -> None:
    convert = converter.convert_django_field

    def convert_index(field: BlindIndexField, registry: Any = None) -> Any:
        """Leave the index out, unless the project has its own converter for generated fields."""
        inherited = convert.dispatch(models.GeneratedField)
        return None if inherited.__module__ == converter.__name__ else inherited(field, registry)

    if BlindIndexField not in convert.registry:
        convert.register(BlindIndexField, convert_index)
