"""The JSON object that replaces an encrypted payload field. Recognising it needs no cryptography."""

from __future__ import annotations

from collections.abc import Mapping

#: The only key of the JSON object that replaces an encrypted field.
WRAPPER = "$jwe"
#: The test for ``dict`` is several times faster than that for ``Mapping``.
_OBJECTS = (dict, Mapping)


class Placeholder:
    """The base class of objects that replace an encrypted field which could not be decrypted."""

    __slots__ = ()


def wrap(token: str) -> dict[str, str]:
    """Return the JSON object that replaces an encrypted field in a payload.

    :param token: The encrypted value, as returned by ``seal_member()``.
    :returns: ``{"$jwe": token}``.
    """
    return {WRAPPER: token}


def is_wrapper(value: object) -> bool:
    """Return whether a value has the form of an encrypted payload field.

    :param value: Any value from a payload.
    :returns: True if the value looks like a result of ``wrap()``. The content is not verified.
    """
    if isinstance(value, _OBJECTS) and len(value) == 1 and WRAPPER in value:
        token = value[WRAPPER]
        return isinstance(token, str) and token.count(".") == 4
    return isinstance(value, Placeholder)
