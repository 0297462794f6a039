"""The ``outbox_keys`` command, which generates, wraps, lists, exports, dumps and destroys keys."""

from __future__ import annotations

import json
import os
import re
import time
from argparse import ArgumentParser
from collections.abc import Collection
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError
from django.db import close_old_connections

from django_outbox.encryption import conf, hooks, jwe, rotation
from django_outbox.encryption.audit import audited
from django_outbox.encryption.erasure import dumps
from django_outbox.encryption.keys import receivers
from django_outbox.encryption.keys.keyrings import KEY_BYTES, Key, KeyState, entry_of
from django_outbox.encryption.keys.report import key_report
from django_outbox.encryption.kms import KeyService, WrappedKeys
from django_outbox.encryption.kms.wrapped_keys import wrapped_entry
from django_outbox.encryption.management import (
    accept_djangos_options,
    add_ignore_argument,
    confirm,
    errors_in_words,
)
from django_outbox.encryption.models import ExportedKey
from django_outbox.encryption.scanning.inventory import not_counted, unseen_places
from django_outbox.encryption.subjects import has_persons_keys
from django_outbox.foundation.libraries.commands import StrictCommand, SubcommandParser

_COST_OF_DESTROYING = (
    "After this key is destroyed, backups that were taken while it was in use cannot be decrypted"
    " for ANY person, unless you load a newer dump of django_outbox_encryption.SubjectKey over"
    " them."
)
_NOT_VERIFIED = (
    "No dump was verified. To be safe, stop now, run outbox_keys dump DIRECTORY, and pass that"
    " directory to this command with --dump."
)


class Command(StrictCommand):
    """Manage encryption keys. System checks are skipped, so it can run before keys are set up."""

    help = (
        "Generate a key, wrap keys with a KMS, show which keys are in use, export a topic's key, dump"
        " the persons' keys, or destroy a key."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the subcommands and their options."""
        super().add_arguments(parser)
        actions = parser.add_subparsers(dest="action", required=True, parser_class=SubcommandParser)
        generate = actions.add_parser("generate", help="print a new random key as a keyring entry")
        generate.add_argument("--kid", help="the id of the new key (default: today's date)")
        generate.add_argument(
            "--state",
            choices=[KeyState.PRIMARY.value, KeyState.RETIRED.value],
            default=KeyState.PRIMARY.value,
            help="a primary key encrypts (the default); a retired key only decrypts and searches",
        )
        generate.add_argument(
            "--wrap", metavar="KMS_KEY", help="print the key only wrapped by this key of the KMS"
        )
        wrap = actions.add_parser(
            "wrap", help="print a keyring with its keys wrapped, or wrapped again, by a KMS"
        )
        wrap.add_argument("kms_key", metavar="KMS_KEY", help="the name of the key in the KMS")
        wrap.add_argument("--kid", help="print only the entry with this id (default: all entries)")
        for each in (generate, wrap):
            each.add_argument(
                "--ring",
                choices=conf.RINGS,
                default=conf.DEFAULT,
                help="the keyring; a wrapped key works in no other (default: default)",
            )
            each.add_argument(
                "--kms",
                help='the name of the service in OUTBOX_ENCRYPTION["KMS"] (default: the'
                " keyring's own, or else default)",
            )
        status = actions.add_parser(
            "status", help="list the keys and count the values that use each key"
        )
        status.add_argument("--json", action="store_true", help="print the report as JSON")
        add_ignore_argument(status)
        export = actions.add_parser(
            "export",
            help="print a topic's key as a JWK; its holder can decrypt and encrypt the topic's"
            " personal fields",
        )
        export.add_argument(
            "--topic", required=True, help="the topic that the exported key can decrypt"
        )
        export.add_argument(
            "--kid",
            help="the id of the key to derive the topic's key from (default: the primary key)",
        )
        export.add_argument(
            "--for",
            dest="recipient",
            default="",
            help="the service that receives the key; migrate then refuses a new primary key that it"
            " lacks",
        )
        forget = actions.add_parser(
            "forget", help="stop expecting that a service is given a topic's new keys"
        )
        # With the names that export uses, call_command() would pass these options to export too.
        forget.add_argument(
            "--topic",
            dest="former_topic",
            metavar="TOPIC",
            required=True,
            help="the topic that a service no longer receives",
        )
        forget.add_argument(
            "--for",
            dest="former_recipient",
            metavar="RECIPIENT",
            required=True,
            help="that service, as it was named in export",
        )
        dump = actions.add_parser(
            "dump", help="write the persons' wrapped keys of all databases and tenants as fixtures"
        )
        dump.add_argument("directory", type=Path, metavar="DIRECTORY", help="a new directory")
        add_ignore_argument(dump)
        destroy = actions.add_parser(
            "destroy", help="destroy a key permanently; refused while a stored value uses the key"
        )
        # This must not be named "kid", because call_command() would confuse it with --kid.
        destroy.add_argument("given_up", metavar="KID", help="the id of the key to destroy")
        destroy.add_argument("--ring", choices=conf.RINGS, default=conf.DEFAULT)
        destroy.add_argument(
            "--dump",
            type=Path,
            metavar="DIRECTORY",
            help="with --ring subjects: refuse unless this result of outbox_keys dump is complete",
        )
        destroy.add_argument(
            "--noinput",
            "--no-input",
            action="store_false",
            dest="interactive",
            help="do not ask before destroying a key of the keyring subjects",
        )
        add_ignore_argument(destroy)
        for each in actions.choices.values():
            accept_djangos_options(each)

    @errors_in_words()
    def handle(self, *args: Any, action: str, **options: Any) -> None:
        """Run the selected subcommand."""
        match action:
            case "generate":
                self.generate(
                    options["kid"],
                    KeyState(options["state"]),
                    options["ring"],
                    options["wrap"],
                    options["kms"],
                )
            case "wrap":
                self.wrap(options["ring"], options["kms_key"], options["kid"], options["kms"])
            case "status":
                self.status(
                    as_json=options["json"],
                    ignore=options["ignore"],
                    is_detailed=options["verbosity"] > 1,
                )
            case "export":
                self.export(options["topic"], options["kid"], options["recipient"])
            case "forget":
                self.forget(options["former_topic"], options["former_recipient"])
            case "dump":
                self.dump(options["directory"], options["ignore"])
            case "destroy":
                if options["ring"] == conf.SUBJECTS:
                    self.protect_backups(options)
                elif options["dump"]:
                    raise CommandError("--dump needs --ring subjects.")
                self.destroy(options["ring"], options["given_up"], options["ignore"])

    def generate(
        self,
        kid: str | None,
        state: KeyState,
        ring: str = conf.DEFAULT,
        kms_key: str | None = None,
        kms: str | None = None,
    ) -> None:
        """Print a new random key as an entry for the keyring ``ring``. The key is not stored
        anywhere.

        If ``kms_key`` is given, the new key is printed encrypted with that key of the KMS named
        ``kms``, by default the keyring's own KMS. ``kms_key`` is required if ``kms`` is given or
        the keyring uses a KMS.
        """
        kid = kid or f"{datetime.now(UTC):%Y%m%d}"
        key = Key.of(kid, os.urandom(KEY_BYTES), state)
        if kms_key is not None:
            self.stdout.write(wrapped_entry(_service(ring, kms), kms_key, ring, key))
        elif kms is not None or (not conf.settings_problems() and _own_kms(ring)):
            raise CommandError(
                f"A key for the keyring {ring!r} must be wrapped. Pass --wrap with the name of the"
                " key in the KMS, or --ring if the key is for another keyring."
            )
        else:
            self.stdout.write(entry_of(key))
        self.stderr.write(
            "Add this key to the keyring. Store it separately from your database backups."
        )

    def wrap(self, ring: str, kms_key: str, kid: str | None, kms: str | None) -> None:
        """Print the keyring's entries encrypted with this KMS key, or only the entry ``kid``.

        If one key cannot be encrypted, the error is raised before anything is printed.
        """
        service = _service(ring, kms)
        keys = [key for key in conf.load_keyring(ring) if kid in (None, key.kid)]
        if not keys:
            raise CommandError(f"The keyring {ring!r} has no key {kid!r}.")
        self.stdout.write("\n".join([wrapped_entry(service, kms_key, ring, key) for key in keys]))
        self.stderr.write(
            f"Replace these entries in the keyring {ring!r}. The keys themselves are unchanged, so"
            " no value needs to be re-encrypted, and older copies of the keyring still work."
        )

    def export(self, topic: str, kid: str | None, recipient: str) -> None:
        """Print the topic's key for another service, and record the recipient if one is given.

        Raise ``CommandError`` if the topic's latest version is encrypted with per-person keys, or if
        the topic is misspelt.
        """
        self.check_topic(topic)
        if has_persons_keys(topic):
            raise CommandError(
                f"The personal fields of {topic!r} are encrypted with the keys of persons, which"
                " cannot be exported, so the topic's key would decrypt nothing. If another service"
                ' must read them, declare the event type with encrypt_with="topic".'
            )
        jwk = jwe.exported_jwk(conf.keyring(), topic, kid)
        which = f"topic {topic}, key {jwk['kid']}" + (f", for {recipient}" if recipient else "")
        with audited("keys.export", which) as action:
            if recipient:
                ExportedKey.objects.get_or_create(topic=topic, recipient=recipient, kid=jwk["kid"])
            action.count = 1
        self.stdout.write(json.dumps(jwk))

    def check_topic(self, topic: str) -> None:
        """Raise ``CommandError`` if the topic is a pattern, or a misspelling of an event type's.

        Other unknown topics pass, because a receiver needs the key before the event type is deployed.
        """
        if "*" in topic or "#" in topic:
            raise CommandError("Each topic has its own key, so --topic cannot be a pattern.")
        known = list(hooks.messaging.topics())
        if not known or topic in known:
            return
        problem = f"{topic!r} has no event type, so no event is encrypted with its key"
        for each in known:
            if _is_misspelling(topic, each):
                raise CommandError(
                    f"{problem}. Did you mean {each!r}? If the topic is new, run this command with"
                    " the code that declares it."
                )
        self.stderr.write(f"{problem} yet. If the topic is not new, check its name.")

    def forget(self, topic: str, recipient: str) -> None:
        """Delete the record of the exports to a service, or raise ``CommandError`` if there is none."""
        with audited("keys.forget", f"topic {topic}, for {recipient}") as action:
            action.count = receivers.forget(recipient, topic)
            if not action.count:
                raise CommandError(
                    f"No key of {topic!r} was exported for {recipient!r}. To list the exports, run:"
                    " manage.py outbox_keys status"
                )
        self.stdout.write(
            f"{recipient!r} is no longer a receiver of {topic!r}. The keys that it was given still"
            " decrypt what they have encrypted."
        )

    def status(
        self, *, as_json: bool, ignore: Collection[str] = (), is_detailed: bool = False
    ) -> None:
        """Print the key report, and raise ``CommandError`` if it lists problems."""
        report = key_report(ignore=ignore)
        if as_json:
            self.stdout.write(json.dumps(asdict(report), default=str, indent=2))
        else:
            self.stdout.write("\n".join(report.lines(is_detailed=is_detailed)))
        if report.problems:
            raise CommandError("\n".join(report.problems))

    def dump(self, directory: Path, ignore: Collection[str]) -> None:
        """Write one fixture for each table of persons' keys, and print what each file contains."""
        try:
            for path, location, count in dumps.write(directory, ignore):
                self.stdout.write(f"{path}: {count:,} keys ({location})")
        except OSError as error:
            raise CommandError(f"The dump could not be written: {error}") from None

    def protect_backups(self, options: dict[str, Any]) -> None:
        """Verify the dump or warn that there is none, before a key of ``subjects`` is destroyed."""
        text = _COST_OF_DESTROYING
        if options["dump"]:
            dumps.verify(Path(options["dump"]), options["given_up"], options["ignore"])
            text += f" The dump in {options['dump']} is complete. Keep it."
        else:
            text += f" {_NOT_VERIFIED}"
        if options["interactive"]:
            confirm(self.style.WARNING(text))
        elif not options["dump"]:
            self.stderr.write(f"Warning: {text}", self.style.WARNING)

    def destroy(self, ring: str, kid: str, ignore: Collection[str] = ()) -> None:
        """Mark the key as destroyed, and print the entry that must replace it in the keyring.

        This waits until other processes have stopped encrypting with the key. Raise ``StillInUse``
        if a value uses the key, or if a table cannot be inspected. ``ignore`` names the schemas,
        databases or fields that need not be inspected.
        """

        def wait(seconds: float) -> None:
            self.stderr.write(
                f"No value uses {kid!r}. Waiting {seconds:.0f} seconds, so that processes"
                " with an older keyring stop encrypting with it. The values are then counted"
                " again."
            )
            try:
                time.sleep(seconds)
            finally:
                # The server or a proxy may have closed the idle connection during the wait.
                close_old_connections()

        with audited("keys.destroy", f"key {kid} of the keyring {ring}") as action:
            tombstone = rotation.destroy(ring, kid, wait, ignore=ignore)
            action.count = 1
        self.stdout.write("\n".join(not_counted(unseen_places(ring, kid))))
        self.stdout.write(
            f"No value uses {kid!r} in the databases. When the places above no longer need the key,"
            f" replace its entry in the keyring {ring!r} with the line below, everywhere. If"
            " outbox_keys status then finds no value that uses the key, destroy every copy of the"
            f" key:\n{entry_of(tombstone)}"
        )


def _is_misspelling(given: str, known: str) -> bool:
    """Return whether two topics differ only in case, separators and one slip in their letters."""
    if re.findall(r"\d+", given) != re.findall(r"\d+", known):
        return False  # For example, order.v2 follows order.v1.
    one, other = (re.sub(r"[\W_]", "", each.lower()) for each in (given, known))
    while one and one[:1] == other[:1]:
        one = one[1:]
        other = other[1:]
    is_swap = one[:2] == other[:2][::-1] and one[2:] == other[2:]
    return is_swap or one[1:] in (other, other[1:]) or one == other[1:]


def _own_kms(ring: str) -> str | None:
    """Return the name of the KMS that encrypts this keyring's keys, or None if none does."""
    provider = conf.encryption_settings().providers.get(ring)
    return provider.kms if isinstance(provider, WrappedKeys) else None


def _service(ring: str, kms: str | None) -> KeyService:
    name = kms or _own_kms(ring) or "default"
    service = conf.encryption_settings().key_services.get(name)
    if service is None:
        raise CommandError(f'OUTBOX_ENCRYPTION["KMS"][{name!r}] is not set.')
    return service
