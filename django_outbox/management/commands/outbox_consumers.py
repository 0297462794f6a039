"""``manage.py outbox_consumers``: list, store and remove the consumers of the database transport."""

from __future__ import annotations

from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError

from django_outbox.conf import outbox_settings
from django_outbox.consumers.ownership import adopt, owner_of, refuse_other_owner
from django_outbox.databases import outbox_alias
from django_outbox.databases.outboxes import all_outboxes, outbox_in
from django_outbox.deliveries.destinations import (
    routed_consumers,
    store_consumers,
    stored_consumers,
    unstored_patterns,
)
from django_outbox.deliveries.vendors import store_for
from django_outbox.foundation.logs.names import shown_name
from django_outbox.foundation.orm.tables import has_table
from django_outbox.management.arguments import (
    ProgressLine,
    add_database_argument,
    errors_in_words,
    not_empty,
    topic_pattern,
)
from django_outbox.management.outboxes import in_each_outbox, refuse_shared
from django_outbox.management.output import OutboxCommand, lines
from django_outbox.models import Delivery, DestinationKind, Owner
from django_outbox.operations import merging, sequences
from django_outbox.operations.audit import audited
from django_outbox.operations.dead_letters.deliveries import queue_of
from django_outbox.operations.missing_events import dismiss
from django_outbox.operations.pauses import active_pauses
from django_outbox.operations.pauses.targets import why_ignored
from django_outbox.operations.stored_consumers import (
    Stored,
    add,
    check_pattern_removal,
    check_removal,
    compared,
    kept_text,
    remove,
    remove_patterns,
    stored_destinations,
)
from django_outbox.tenants import current_tenant

#: The options that need one of some other options.
_NEEDS = {
    "pattern": ["remove"],
    "delete_deliveries": ["remove"],
    "merge": ["into"],
    "merge_source": ["into"],
    "into": ["merge", "merge_source"],
    "dry_run": ["remove", "merge", "merge_source", "reset_sequences"],
    "aggregate_type": ["reset_sequences"],
    "aggregate_id": ["reset_sequences"],
}


class Command(OutboxCommand):
    """Lists the consumers that the database transport has stored, and stores or removes them."""

    help = (
        "Lists the consumers that are stored in the database, for which the relays create"
        " deliveries, and compares them with the code. Use --remove when a consumer or one of its"
        " patterns is gone for good."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        what = parser.add_mutually_exclusive_group()
        what.add_argument(
            "--store",
            action="store_true",
            help="Store the consumers and patterns that the code declares, as migrate does.",
        )
        what.add_argument(
            "--add",
            type=not_empty,
            metavar="NAME",
            help="Store this consumer's topics, although the code has taken some of them from another"
            " consumer. Both then get each event.",
        )
        what.add_argument(
            "--remove",
            type=not_empty,
            metavar="NAME",
            help="Remove this consumer and its finished deliveries. Write publisher:ALIAS for a"
            " publisher that no route names any more.",
        )
        what.add_argument(
            "--merge",
            type=not_empty,
            metavar="NAME",
            help="Give another consumer the deliveries and the inbox of this one, for the topics that"
            " have moved there in the code. After a rename, that is all of them, and this name is removed.",
        )
        what.add_argument(
            "--merge-source",
            type=not_empty,
            metavar="SOURCE",
            help="Give the drop_stale sequences of a sender's former source to its new one.",
        )
        what.add_argument(
            "--reset-sequences",
            type=not_empty,
            metavar="NAME",
            help="Make this drop_stale consumer accept any sequence number again, for example after"
            " the producer's database was restored. This works on every transport.",
        )
        what.add_argument(
            "--dismiss-missing",
            type=not_empty,
            metavar="QUEUE",
            help="End the report that events are missing in this queue, without waiting for them.",
        )
        what.add_argument(
            "--adopt-tables",
            action="store_true",
            help="Make this project the owner of tables that belong to another SOURCE, after you have"
            " changed SOURCE or copied a database.",
        )
        parser.add_argument(
            "--into",
            type=not_empty,
            metavar="NAME",
            help="With --merge: the consumer that stays. It must be paused, or have no running worker."
            " With --merge-source: the new source.",
        )
        parser.add_argument(
            "--aggregate-type",
            type=not_empty,
            help="With --reset-sequences: reset only the aggregates of this type.",
        )
        parser.add_argument(
            "--aggregate-id",
            type=not_empty,
            help="With --reset-sequences: reset only the aggregates with this id.",
        )
        how = parser.add_mutually_exclusive_group()
        how.add_argument(
            "--pattern",
            action="append",
            type=topic_pattern,
            help="With --remove: remove only this pattern, and keep all deliveries. Can be repeated.",
        )
        how.add_argument(
            "--delete-deliveries",
            action="store_true",
            help="With --remove: also delete the open and dead deliveries, which are then never handled,"
            " and the discarded ones that keep a replay from running their messages.",
        )
        parser.add_argument(
            "--dry-run",
            action="store_true",
            help="Show what a removal, merge or reset would change.",
        )
        add_database_argument(parser)

    @errors_in_words()
    def handle(self, *args: Any, **options: Any) -> None:
        if not options["store"]:
            refuse_shared(Delivery)
        for name, needed in _NEEDS.items():
            if options[name] and not any(options[each] for each in needed):
                flags = " or ".join(map(_flag, needed))
                raise CommandError(f"{_flag(name)} can only be used with {flags}.")
        if options["adopt_tables"]:
            self._adopt(options["database"])
        else:
            self._handle_outbox(**options)

    def _adopt(self, alias: str | None) -> None:
        is_one = alias or current_tenant() is not None
        source = outbox_settings().source
        for outbox in [outbox_in(alias or outbox_alias())] if is_one else all_outboxes():
            place = outbox.database + (f" (tenant {outbox.tenant})" if outbox.tenant else "")
            with outbox.served():
                if not has_table(Owner, outbox.database):
                    self.stdout.write(
                        f"Run migrate for {place} first, and then repeat this command."
                    )
                    continue
                former = owner_of(outbox.database)
                if former in (None, source):
                    self.stdout.write(f"The tables in {place} belong to no other project.")
                    continue
                with audited("consumers.adopt_tables", f"{former} to {source}"):
                    adopt(outbox.database)
            self.stdout.write(f"The tables in {place} now belong to {source}, and not to {former}.")

    @in_each_outbox
    @errors_in_words()
    def _handle_outbox(self, **options: Any) -> None:
        if options["reset_sequences"]:
            self._reset(options["reset_sequences"].strip(), options)
            return
        if options["merge_source"]:
            former, current = options["merge_source"].strip(), options["into"].strip()
            self._merge_source(former, current, is_dry_run=options["dry_run"])
            return
        alias = store_for(options["database"] or outbox_alias()).database.alias
        if options["dismiss_missing"]:
            dismissed = dismiss(options["dismiss_missing"].strip(), alias)
            self.stdout.write(lines(dismissed or ["Nothing is reported missing in that queue."]))
            return
        if any(options[each] for each in ("store", "add", "remove", "merge")):
            refuse_other_owner(alias)
        if options["add"]:
            self._add(options["add"].strip(), alias)
        if options["store"]:
            with audited("consumers.store", "all declared consumers"):
                store_consumers(using=alias)
        if options["remove"]:
            self._remove(_named(options["remove"].strip(), alias), options)
        elif options["merge"]:
            source = _named(options["merge"].strip(), alias)
            name = options["into"].strip().removeprefix(f"{DestinationKind.CONSUMER}:")
            if part := merging.part_for(source, name):
                self._merge_part(source, name, part, is_dry_run=options["dry_run"])
            elif stored_consumers(alias).filter(name=name).exists():
                self._merge(source, _named(name, alias), is_dry_run=options["dry_run"])
            else:
                self._rename(source, name, is_dry_run=options["dry_run"])
        else:
            self._list(alias)

    def _add(self, name: str, alias: str) -> None:
        declared = {each.name: each for each in routed_consumers()}
        if name not in declared:
            known = ", ".join(declared) or "none"
            raise CommandError(f"No consumer {name!r} gets deliveries. Those that do: {known}.")
        with audited("consumers.store", name):
            add(declared[name], alias)

    def _rename(self, source: Stored, name: str, *, is_dry_run: bool) -> None:
        merging.check_rename(source, name)
        names = f"{source.destination.name} to {name}"
        if is_dry_run:
            self.stdout.write(f"Would rename {names}.")
            return
        with audited("consumers.merge", names):
            merging.rename(source, name)
        self.stdout.write(f"Renamed {names}.")

    def _merge(self, source: Stored, target: Stored, *, is_dry_run: bool) -> None:
        merging.check_merge(source, target)
        for message_id in merging.handled_by_both(source, target):
            self.stdout.write(f"Handled under both names: {message_id}")
        names = f"{source.destination.name} into {target.destination.name}"
        if is_dry_run:
            self.stdout.write(f"Would merge {names}.")
            return
        with audited("consumers.merge", names) as entry:
            entry.count = merging.merge(source, target)
        self.stdout.write(f"Merged {names}.")

    def _merge_part(
        self, source: Stored, name: str, part: merging.Part, *, is_dry_run: bool
    ) -> None:
        merging.check_part(source, name, part)
        for target in stored_consumers(source.deliveries.db).filter(name=name):
            for message_id in merging.handled_by_both(source, compared(target), part):
                self.stdout.write(f"Handled under both names: {message_id}")
        names = f"topics of {source.destination.name} into {name}"
        if is_dry_run:
            self.stdout.write(f"Would merge {names}.")
            return
        with audited("consumers.merge", names) as entry:
            entry.count = merging.merge_part(source, name, part)
        self.stdout.write(f"Merged {names}.")

    def _merge_source(self, former: str, current: str, *, is_dry_run: bool) -> None:
        if former == current:
            raise CommandError("--into must name another source than --merge-source.")
        names = f"{former} into {current}"
        if is_dry_run:
            verb = "Would merge"
            number = sum(rows.count() for rows in sequences.sequences_of_source(former))
        else:
            verb = "Merged"
            with audited("consumers.merge_source", names) as entry:
                number = sequences.merge_source(former, current)
                entry.count = number
        self.stdout.write(f"{verb} the sequences of {names} (cursors: {number:,}).")
        if sequences.has_stored_events(former):
            self.stdout.write(
                f"WARNING: Stored events keep the source {former}, and drop_stale does not compare them with"
                " later ones. Until they are pruned, a replay of them can apply an outdated state, so"
                " start each replay to such a consumer after the rename, with --since."
            )

    def _reset(self, name: str, options: dict[str, Any]) -> None:
        kind, identifier = options["aggregate_type"], options["aggregate_id"]
        rows = sequences.stored_sequences(name, kind, identifier)
        if options["dry_run"]:
            verb, number = "Would reset", rows.count()
        else:
            # The aggregate id is left out, because it may identify a person.
            selection = " ".join(filter(None, [name, kind, identifier and "…"]))
            with audited("consumers.reset_sequences", selection) as entry:
                verb, number = "Reset", sequences.reset(rows)
                entry.count = number
        self.stdout.write(f"{verb} the sequences of {name} (aggregates: {number:,}).")

    def _list(self, alias: str) -> None:
        found = stored_destinations(alias)
        for each in found:
            destination, deliveries = each.destination, each.deliveries
            self.stdout.write(
                f"{queue_of(destination)}  {deliveries.open().count():,} open,"
                f" {deliveries.dead().count():,} dead  {' '.join(destination.patterns)}".rstrip()
            )
            if destination.kind == DestinationKind.UNHANDLED:
                self.stdout.write("  Received events wait here until a consumer has their topic.")
            elif not each.is_in_use:
                self.stdout.write("  Not used by this code and these settings.")
            elif each.undeclared_patterns:
                self.stdout.write(f"  Not declared: {' '.join(each.undeclared_patterns)}")
        if not found:
            self.stdout.write("No consumer is stored.")
        for name, missing in unstored_patterns(alias).items():
            self.stdout.write(
                f"Not stored yet: {' '.join(missing)} of {shown_name(name)!r}. Run migrate, or this command"
                " with --store."
            )

    def _remove(self, stored: Stored, options: dict[str, Any]) -> None:
        name, patterns = queue_of(stored.destination), options["pattern"]
        with_deliveries, verb = options["delete_deliveries"], "Removed"
        if options["dry_run"]:
            verb = "Would remove"
        if patterns:
            check_pattern_removal(stored, patterns)
            if not options["dry_run"]:
                with audited(
                    "consumers.remove_patterns", f"{name}: {', '.join(patterns)}"
                ) as entry:
                    remove_patterns(stored, patterns)
                    entry.count = len(patterns)
            self.stdout.write(f"{verb} {' '.join(patterns)} from {shown_name(name)}.")
            return
        check_removal(stored, with_deliveries=with_deliveries)
        kept = 0 if with_deliveries else stored.standing_discards().count()
        if options["dry_run"]:
            number = stored.deliveries.count() - kept
        else:
            with (
                audited("consumers.remove", name) as entry,
                ProgressLine(self.stderr, options["verbosity"]) as progress,
            ):
                number = remove(stored, with_deliveries=with_deliveries, progress=progress)
                entry.count = number
        if kept:
            self.stdout.write(
                f"{verb} the patterns of {shown_name(name)} and its deliveries that are not needed ({number:,}). {kept_text(kept)}"
                " To lift the discards now, add --delete-deliveries."
            )
        else:
            self.stdout.write(f"{verb} {shown_name(name)} and its deliveries ({number:,}).")
        for pause in active_pauses():
            if pause.name == stored.destination.name and (problem := why_ignored(pause)):
                self.stdout.write(f"Warning: {problem}")


def _flag(option: str) -> str:
    return f"--{option.replace('_', '-')}"


def _named(name: str, alias: str) -> Stored:
    known = {queue_of(each.destination): each for each in stored_destinations(alias)}
    found = known.get(f"{DestinationKind.CONSUMER}:{name}") or known.get(name)
    if found is None:
        raise CommandError(f"{name!r} is not stored. Stored: {', '.join(known) or 'nothing'}.")
    return found
