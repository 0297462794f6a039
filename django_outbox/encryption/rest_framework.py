"""Serialiser fields of Django REST framework that leave an unreadable value alone.

A ``ModelSerializer`` shows the mask, whatever the field's type, and refuses it where a client sends it back.
"""

from __future__ import annotations

from typing import Any

from rest_framework import serializers

from django_outbox.encryption.masking import MASK, MASK_REFUSED, StoredValue

_mapping: dict[type[Any], type[Any]] = serializers.ModelSerializer.serializer_field_mapping


class MaskingSerializerField:
    """The first base of an encrypted field's serialiser field; the second is the framework's."""

    #: How the browsable API renders the field.
    style: dict[str, Any]

    def get_value(self, dictionary: Any) -> Any:
        """What was sent. A checkbox of a browser's form that could not be shown was not cleared."""
        instance = getattr(self.parent, "instance", None)  # type: ignore[attr-defined]  # a mixin
        name, source = self.field_name, self.source  # type: ignore[attr-defined]
        if name not in dictionary and isinstance(getattr(instance, source, None), StoredValue):
            return serializers.empty
        return super().get_value(dictionary)  # type: ignore[misc]

    def run_validation(self, data: Any = serializers.empty) -> Any:
        """Refuse the mask: nothing tells whether the client means it or repeats what it was shown."""
        __traceback_hide__ = True
        if data == MASK:
            raise serializers.ValidationError(MASK_REFUSED, code="masked")
        return super().run_validation(data)  # type: ignore[misc]

    def to_representation(self, value: Any) -> Any:
        """The mask in place of what cannot be read."""
        __traceback_hide__ = True
        if not isinstance(value, StoredValue):
            return super().to_representation(value)  # type: ignore[misc]
        # In the forms of the browsable API a checkbox or a number input would post a value of its own.
        self.style = {**self.style, "base_template": "input.html", "input_type": "text"}
        return MASK


def register(model_field: type[Any]) -> None:
    """Give serialisers a masking field for this class of model fields, unless the project chose one."""
    if model_field in _mapping:
        return
    chosen = next(_mapping[base] for base in model_field.__mro__ if base in _mapping)
    if not issubclass(chosen, MaskingSerializerField):
        chosen = type(f"Masking{chosen.__name__}", (MaskingSerializerField, chosen), {})
    _mapping[model_field] = chosen
