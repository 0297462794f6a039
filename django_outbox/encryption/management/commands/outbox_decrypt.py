"""The ``outbox_decrypt`` command, which turns encrypted columns back into plaintext."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from django_outbox.encryption import conf, rotation
from django_outbox.encryption.audit import audited
from django_outbox.encryption.conversion.decryption import DecryptingSource
from django_outbox.encryption.erasure.checks import check_journal
from django_outbox.encryption.management import errors_in_words
from django_outbox.encryption.management.rewriting import RewritingCommand, selected_sources

#: The checks that report erasures which a restore has undone, or an unreadable journal.
_UNDONE_ERASURES = ("E086", "E087")


class Command(RewritingCommand):
    """Decrypt columns. The command can be stopped at any time and started again."""

    help = (
        "Store the values of columns in WRITE_PLAINTEXT as plaintext. Safe to run while the"
        " application is running. Fails if any value is left."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the argument that selects the columns."""
        parser.add_argument(
            "columns",
            nargs="+",
            metavar="COLUMN",
            help="app.model.field, or app.model or app for all of its columns in WRITE_PLAINTEXT",
        )
        super().add_arguments(parser)

    def verb(self, source: rotation.Source) -> str:
        """Return what happens to the values, for the output."""
        return "decrypted"

    @errors_in_words()
    def handle(self, *args: Any, columns: list[str], **options: Any) -> None:
        """Decrypt the columns in each database, and fail if any value is left encrypted."""
        task = self.task(options)
        self.warn_of_inherited_columns(columns)
        fields = {source.name: source.field for name in columns for source in _decryptable(name)}
        work, problems = self.locate(list(map(DecryptingSource, fields.values())), options)
        for message in check_journal(sorted({location.alias for _, location in work})):
            if str(message.id).endswith(_UNDONE_ERASURES):
                raise CommandError(f"Nothing was decrypted. {message.msg} {message.hint}")
        with audited("keys.decrypt", ", ".join(columns), dry_run=task.dry_run) as action:
            problems += self.rewrite(work, task, options["verbosity"], action)
            if problems:
                raise CommandError("\n".join(problems))


def _decryptable(name: str) -> list[rotation.FieldSource]:
    found = [
        source
        for source in selected_sources([name])
        if isinstance(source, rotation.FieldSource)
        and conf.writes_plaintext(source.field.seal_context)
    ]
    if not found:
        raise CommandError(
            f'{name!r} names no column in OUTBOX_ENCRYPTION["WRITE_PLAINTEXT"], so nothing was'
            " decrypted. Deploy ALLOW_PLAINTEXT and then WRITE_PLAINTEXT to every process first. See"
            " docs/howto/encrypt-a-column.md#go-back-to-plaintext."
        )
    return found
