"""What a handler finds in place of a member that another service sealed under a key that is missing here."""

from __future__ import annotations

import sys
from typing import Any, NoReturn

from django_outbox.encryption.exceptions import EncryptionError, UnknownKey
from django_outbox.encryption.jwe import WRAPPER, member_kid, wrap

#: Serialisers, which call ``len()`` on every dictionary.
_WRITERS = frozenset({"json.encoder", "celery.utils.saferepr"})


class SealedMember(dict[str, str]):
    """A personal member of another service's event that stays sealed, since its key is missing here.

    ``repr`` says whose key that is. To JSON it is what travelled, ``{"$jwe": "…"}``, so that a handler can
    keep the payload as a whole. Whatever takes it for the value raises ``UnknownKey``, which says what to do.
    """

    __slots__ = ("source", "topic")

    def __init__(self, token: str, topic: str, source: str) -> None:
        super().__init__(wrap(token))
        self.topic = topic
        self.source = source

    @property
    def kid(self) -> str | None:
        """The id of the key that is missing; None where the member names none."""
        try:
            return member_kid(self[WRAPPER])
        except EncryptionError:
            return None

    def __repr__(self) -> str:
        return f"<sealed under the key {self.kid!r} of {self.source!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self[WRAPPER], self.topic, self.source)

    def __eq__(self, other: object) -> bool:
        return super().__eq__(other) if isinstance(other, dict) else self.refuse()

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __len__(self) -> int:
        """1 for serialisers. Any other caller, a truth test too, means the sealed value and gets ``UnknownKey``."""
        caller = sys._getframe(1).f_globals.get("__name__")
        return 1 if caller in _WRITERS else self.refuse()

    def __contains__(self, name: object) -> bool:
        return name == WRAPPER or self.refuse()

    def get(self, name: str, default: object = None) -> str:
        """The token under ``$jwe``, for programs that open it themselves."""
        return self[name]

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__"):  # Python and libraries ask for what an object can do.
            raise AttributeError(name)
        self.refuse()

    def refuse(self, *args: object) -> NoReturn:
        """Raise ``UnknownKey``, which says how to get the missing key."""
        raise UnknownKey(
            f"belongs to {self.source!r} and is missing here. Ask that service for what manage.py outbox_keys"
            f" export --topic {self.topic} --kid {self.kid} prints, and put it into"
            f' OUTBOX_ENCRYPTION["TOPIC_KEYS"]["{self.topic}"].',
            kid=self.kid,
        )


#: Operations that read a value. Python looks them up on the class, past ``__getattr__``.
_READING = """
    str format bytes int float index iter missing hash lt le gt ge
    add radd sub rsub mul rmul truediv rtruediv floordiv rfloordiv mod rmod neg abs round
"""
for _name in ("values", *(f"__{name}__" for name in _READING.split())):
    setattr(SealedMember, _name, SealedMember.refuse)
