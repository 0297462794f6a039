"""The placeholder for an encrypted field of another service's event whose key is missing here."""

from __future__ import annotations

from typing import Any, NoReturn

from django_outbox.conf import outbox_settings
from django_outbox.encryption.exceptions import EncryptionError, UnknownKey
from django_outbox.encryption.wrapper import WRAPPER, Placeholder, is_wrapper, wrap
from django_outbox.foundation.libraries.json_encoder import ExactJSONEncoder


class SealedMember(Placeholder):
    """A placeholder for a field in another service's event that this service cannot decrypt.

    Its ``repr()`` names the missing key and the service that owns the key. Using it as if it were the
    decrypted value raises ``UnknownKey``, which explains how to get the key. It cannot be written as
    JSON either. To store an event as it was received, use ``message.body``.

    :param token: The encrypted value, as a JWE in compact form. ``member["$jwe"]`` returns it.
    :param topic: The topic of the event.
    :param source: The service that sent the event.
    """

    # Do not derive this class from dict, whose items JSON libraries read without calling any method.
    __slots__ = ("_token", "source", "topic")

    def __init__(self, token: str, topic: str, source: str) -> None:
        self._token = token
        self.topic = topic
        self.source = source

    @property
    def kid(self) -> str | None:
        """The id of the missing key, or None if the token does not contain a key id."""
        from django_outbox.encryption.jwe import member_kid

        try:
            return member_kid(self[WRAPPER])
        except EncryptionError:
            return None

    def __repr__(self) -> str:
        return f"<sealed under the key {self.kid!r} of {self.source!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self[WRAPPER], self.topic, self.source)

    def __eq__(self, other: Any) -> bool:
        if not is_wrapper(other) or other[WRAPPER] != self._token:
            self.refuse()
        return True

    def __hash__(self) -> NoReturn:
        self.refuse()

    def __getitem__(self, name: str) -> str:
        return self._token if name == WRAPPER else self.refuse()

    def __contains__(self, name: object) -> bool:
        return name == WRAPPER or self.refuse()

    def get(self, name: str, default: object = None) -> str:
        """Return the encrypted value for the key ``"$jwe"``. Any other key raises ``UnknownKey``."""
        return self[name]

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__"):  # Python and libraries probe for special methods.
            raise AttributeError(name)
        self.refuse()

    def refuse(self, *args: object) -> NoReturn:
        """Raise ``UnknownKey``, which says how to get the missing key."""
        advice = self._advice()
        if self.source in ("/", outbox_settings().source):
            advice += " If this project has sent the event, register its event type again."
        raise UnknownKey(advice, kid=self.kid)

    def _advice(self) -> str:
        from django_outbox.encryption.conf import place_of_topic_keys, topic_keys
        from django_outbox.encryption.jwe import member_subject_key, needs_other_bytes

        if member_subject_key(self[WRAPPER]) is not None:
            return (
                f"is the key of a person in {self.source!r}, and cannot be exported. Ask that"
                f' service to declare {self.topic} with encrypt_with="topic".'
            )
        if needs_other_bytes(self[WRAPPER], self.topic, topic_keys(self.topic)):
            return (
                f"differs from the key with this id that {self.source!r} has used. Ask that service to"
                f" run manage.py outbox_keys export --topic {self.topic} --kid {self.kid} --for NAME,"
                f" and replace the key in {place_of_topic_keys(self.topic)} with the output."
            )
        if any(key.kid == self.kid for key in topic_keys(self.topic)):
            return (
                f"has not decrypted a field from {self.source!r}. If your event type of {self.topic}"
                " does not mark the field with x-gdpr-sensitive, mark it. Otherwise the field is"
                " damaged, or was copied from another event."
            )
        return (
            f"belongs to {self.source!r} and is missing here. Ask that service to run"
            f" manage.py outbox_keys export --topic {self.topic} --kid {self.kid} --for NAME, and add"
            f" the output to {place_of_topic_keys(self.topic)}."
        )


#: The special methods that would use a ``SealedMember`` as if it were the decrypted value, and that
#: must therefore raise. They are set on the class, because Python does not look them up through
#: ``__getattr__``.
_READING = """
    str format bytes bool len int float index iter lt le gt ge
    add radd sub rsub mul rmul truediv rtruediv floordiv rfloordiv mod rmod neg abs round
"""
for _name in _READING.split():
    setattr(SealedMember, f"__{_name}__", SealedMember.refuse)


class BodyEncoder(ExactJSONEncoder):
    """The JSON encoder for the body of a received message, in which undecrypted fields stay as they were."""

    def default(self, o: Any) -> Any:
        __traceback_hide__ = True
        return wrap(o[WRAPPER]) if isinstance(o, SealedMember) else super().default(o)
