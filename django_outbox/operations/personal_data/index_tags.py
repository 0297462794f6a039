"""Find a person's messages by their blind index tags, and detect tags that are out of date.

A tag is a keyed hash of the payload field that the event type names in ``index_by``. Before the
value is hashed, functions called normalisers bring it into a standard form, such as lowercase.

A stored tag does not record which normalisers were used, but the message's event type does. A
search therefore compares each tag only with messages whose event type uses the same normalisers.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial, reduce
from hashlib import sha256
from operator import or_
from typing import Any

from django.db.models import Q

from django_outbox.encryption.conf import INDEX, keyring, keyring_if_configured
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.indexing.stored_tags import refuse_unusable_in
from django_outbox.encryption.jwe import WRAPPER, member_binding, open_member
from django_outbox.encryption.keys.fingerprints import verify_for_searching
from django_outbox.encryption.keys.persons import secret_reader
from django_outbox.encryption.normalisers import (
    casefold,
    drops_letters,
    first_versions,
    nfkc,
    normalise,
    pinned,
)
from django_outbox.encryption.untagged import refusal
from django_outbox.event_types.registry import EventType, all_event_types, find_event_type
from django_outbox.event_types.sealing import find_encrypted_fields, indexed_text, tag_under
from django_outbox.models import OutboxMessage
from django_outbox.operations.personal_data.tokens import Secrets
from django_outbox.parts import outbox_mailers

#: Separates a tag from the id of the normalisers that it is valid for.
_SCOPE = "~"
#: The suffix of a tag that finds the mail to an address.
_OF_MAIL = f"{_SCOPE}mail"
#: How many messages are decrypted to confirm a match, or to check the tags of one event type.
_SAMPLE = 50
#: How many entries of the index a check reads to find its samples.
_SCANNED = 10_000


def tags_to_search(text: str, using: str) -> list[str]:
    """Return the blind index tags that find the messages whose ``index_by`` field equals ``text``.

    They also find the mail to the address ``text``. The result is meant for ``Selection.index_tags``.
    A tag that applies only to mail or to some event types has a suffix that says so. Raise
    ``IndexIncomplete`` if the search would miss messages.
    """
    __traceback_hide__ = True
    keys = verify_for_searching(keyring(INDEX), using)
    _refuse_incomplete(using)
    groups = _by_normalisers()
    scopes_of: dict[str, list[str]] = defaultdict(list)
    for scope, event_types in groups.items():
        normalisers = event_types[0].index_normalisers
        tags = {tag_under(key, text, normalisers) for key in keys} - {""}
        # A message keeps the tag of a normaliser's first version until it is indexed again.
        first_tags = {tag_under(key, text, first_versions(normalisers)) for key in keys} - {""}
        standard_form = partial(normalise, names=normalisers)
        if first_tags - tags and _is_stored(text, standard_form, first_tags, event_types, using):
            tags |= first_tags
        # Without its letters, "ada1984@example.com" would be the customer number 1984.
        loses_letters = drops_letters(normalisers) and _letters(text)
        if not loses_letters or _is_stored(text, _letters, tags, event_types, using):
            for tag in tags:
                scopes_of[tag].append(scope)
    found = []
    for tag, scopes in sorted(scopes_of.items()):
        # If all normalisers agree, the tag also finds messages whose event type has been removed.
        found += [tag] if len(scopes) == len(groups) else [tag + _SCOPE + each for each in scopes]
    if outbox_mailers():
        from django_outbox.mail.recipients import tags_to_find

        found += [tag + _OF_MAIL for tag in tags_to_find(text, using)]
    return found


def stored_tags(tags: Sequence[str]) -> list[str]:
    """Convert tags from ``tags_to_search()`` to the form that the column ``index_tag`` stores.

    This removes their suffixes, and adds the markers of mails with several recipients.
    """
    stored = [tag.partition(_SCOPE)[0] for tag in tags]
    if of_mail := mail_tags(tags):
        from django_outbox.mail.recipients import marker_of

        stored += map(marker_of, of_mail)
    return stored


def mail_tags(tags: Sequence[str]) -> list[str]:
    """Return those tags from ``tags_to_search()`` that find mail, without their suffix."""
    return [tag.removesuffix(_OF_MAIL) for tag in tags if tag.endswith(_OF_MAIL)]


def has_one_of(tags: Sequence[str]) -> Q:
    """Return the condition for the messages that match any tag from ``tags_to_search()``."""
    condition = Q(index_tag__in=stored_tags(tags))
    if not any(_SCOPE in tag for tag in tags):
        return condition
    groups = _by_normalisers()
    alternatives = [
        Q(index_tag=tag) & (_is_of(groups.get(scope, ())) if scope else Q())
        for tag, _, scope in (each.partition(_SCOPE) for each in tags)
    ]
    if of_mail := mail_tags(tags):
        from django_outbox.mail.recipients import has_recipient

        alternatives.append(has_recipient(of_mail))
    return condition & reduce(or_, alternatives)


def has_stale_tag(
    topic: str, version: int, payload: Any, tag: str, secrets: Secrets, *, to_search: bool = False
) -> bool:
    """Return whether a message's blind index tag differs from the tag that it would get now.

    This happens if the event type's ``index_by`` or ``index_normalisers`` has changed. A search
    then misses the message. Return False if the message has no tag, if its event type is missing or
    has no ``index_by``, or if an encryption key is missing. With ``to_search``, the tag of a
    normaliser's first version counts as current, because a search looks for it too.
    """
    __traceback_hide__ = True
    event_type = find_event_type(topic, version)
    if not tag or event_type is None or not event_type.index_by:
        return False
    try:
        key = keyring(INDEX).opening(tag.partition(":")[0])
        text = _stored_text(event_type, payload, secrets)
        normalisers = event_type.index_normalisers
        if to_search and tag == tag_under(key, text, first_versions(normalisers)):
            return False
        return tag != tag_under(key, text, normalisers)
    except EncryptionError:
        return False


def _refuse_incomplete(using: str) -> None:
    refuse_unusable_in(OutboxMessage.objects.using(using), "index_tag")
    for each in _event_types_with_stale_tags(using):
        raise refusal(
            f"stored messages of version {each.version} were indexed with other index_normalisers or"
            " another index_by, so the search would miss them. Run: manage.py outbox_reencrypt"
            " --index django_outbox",
            place=each.topic,
        )


def _event_types_with_stale_tags(using: str) -> Iterator[EventType]:
    """Yield the event types for which a sampled message has an outdated blind index tag."""
    __traceback_hide__ = True
    indexed = [each for each in all_event_types() if each.index_by]
    if not indexed:
        return
    messages = OutboxMessage.objects.using(using)
    # Along the index of the tags, which is a random order of people.
    tagged = messages.exclude(index_tag="").order_by("index_tag", "id")
    ids: dict[tuple[str, int], list[int]] = defaultdict(list)
    for pk, topic, version in sorted(
        tagged.values_list("pk", "topic", "schema_version")[:_SCANNED]
    ):
        ids[topic, version].append(pk)
    for each in indexed:
        sample = messages.filter(pk__in=ids[each.topic, each.version][:_SAMPLE])
        for payload, tag in sample.values_list("payload", "index_tag"):
            if has_stale_tag(
                each.topic, each.version, payload, tag, secret_reader(), to_search=True
            ):
                yield each
                break


def _by_normalisers() -> dict[str, list[EventType]]:
    """Group the event types that define ``index_by`` by a hash of their ``index_normalisers``."""
    groups: dict[str, list[EventType]] = defaultdict(list)
    for each in all_event_types():
        if each.index_by:
            names = ",".join(map(pinned, each.index_normalisers))
            groups[sha256(names.encode()).hexdigest()[:8]].append(each)
    return groups


def _is_of(event_types: Sequence[EventType]) -> Q:
    conditions = (Q(topic=each.topic, schema_version=each.version) for each in event_types)
    return reduce(or_, conditions, Q(pk__in=[]))


def _letters(text: str) -> str:
    __traceback_hide__ = True
    return "".join(filter(str.isalpha, casefold(nfkc(text))))


def _is_stored(
    text: str,
    form: Callable[[str], str],
    tags: set[str],
    event_types: Sequence[EventType],
    using: str,
) -> bool:
    """Return whether a recent message with one of these tags has a value that equals ``text``.

    A matching tag alone does not always prove that a message is about the same person. The values
    are compared as the function ``form`` returns them.
    """
    __traceback_hide__ = True
    by_key = {(each.topic, each.version): each for each in event_types}
    rows = OutboxMessage.objects.using(using).filter(_is_of(event_types), index_tag__in=tags)
    newest = rows.order_by("-id").values_list("topic", "schema_version", "payload")[:_SAMPLE]
    for topic, version, payload in newest:
        try:
            if form(_stored_text(by_key[topic, version], payload, secret_reader())) == form(text):
                return True
        except EncryptionError:
            continue  # Its key has been destroyed, so it confirms nothing.
    return False


def _stored_text(event_type: EventType, payload: Any, secrets: Secrets) -> str:
    """Return the text of the ``index_by`` field in a stored payload.

    Raise ``EncryptionError`` if the field cannot be decrypted.
    """
    __traceback_hide__ = True
    pointer = event_type.index_by
    for member in find_encrypted_fields(payload):
        token = member.value[WRAPPER]
        if f"{pointer}/".startswith(f"{member.pointer}/") and (place := member_binding(token)):
            ring = keyring_if_configured()
            clear = open_member(token, keyring=ring, subject_secrets=secrets, **place)
            return indexed_text(json.loads(clear), pointer.removeprefix(member.pointer))
    return indexed_text(payload, pointer)
