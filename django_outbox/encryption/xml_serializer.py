"""Make Django's XML serializer write and read an encrypted JSON field like a plain one.

That serializer recognises JSON by the field's internal type, which is ``"TextField"`` for every
encrypted field. Ciphertext and the placeholders of erased and unreadable values remain text, and the
attribute ``type`` of the XML element tells the two forms apart.
"""

from __future__ import annotations

import json
from typing import Any

from django_outbox.encryption import compat
from django_outbox.encryption.field_types import EncryptedJSONField
from django_outbox.encryption.masking import StoredValue
from django_outbox.encryption.subjects import Erased


def install() -> None:
    """Patch the XML serializer when the project imports it."""
    compat.when_imported("django.core.serializers.xml_serializer", _patch)


def _patch(module: Any) -> None:
    compat.wrap(module.Serializer, "handle_field", _write_field)
    compat.wrap(module.Deserializer, "_handle_object", _read_object)


class _AsJSON:
    """A proxy of an encrypted JSON field that has the internal type of Django's field."""

    def __init__(self, field: Any) -> None:
        self._field = field

    def __getattr__(self, name: str) -> Any:
        return getattr(self._field, name)

    def get_internal_type(self) -> str:
        return "JSONField"


def _write_field(original: Any, serializer: Any, obj: Any, field: Any) -> None:
    __traceback_hide__ = True
    is_json = isinstance(field, EncryptedJSONField)
    if is_json and not isinstance(field.value_from_object(obj), StoredValue | Erased):
        field = _AsJSON(field)
    original(serializer, obj, field)


def _read_object(original: Any, deserializer: Any, node: Any) -> Any:
    __traceback_hide__ = True
    loaded = original(deserializer, node)
    instance = loaded.object
    fields = {f.name: f for f in instance._meta.fields if isinstance(f, EncryptedJSONField)}
    for element in node.getElementsByTagName("field") if fields else ():
        field = fields.get(element.getAttribute("name"))
        if field is not None and element.getAttribute("type") != "TextField":
            text = getattr(instance, field.attname)
            if isinstance(text, str):
                setattr(instance, field.attname, json.loads(text, cls=field.decoder))
    return loaded
