"""Faults that the sequences must catch. ``plant.py`` plants each of them in turn.

A fault replaces a short text that occurs exactly once in the package, in whichever file. If you
rewrite that text, a quick test tells you to update the fault.
"""

from functools import cache
from pathlib import Path
from typing import NamedTuple

PACKAGE = Path(__file__).resolve().parents[3] / "django_outbox"


class Fault(NamedTuple):
    process: str
    """The sequences about this kind of process run first, which only saves time.

    "recovery" and the name of a project choose the sequences in ``recovery/`` instead, and "lookups"
    chooses those in ``lookups/``.
    """
    old: str
    new: str


FAULTS = {
    # Claims.
    "leased-messages-are-claimed": Fault("relay", "AND {due}{is_unleased}", "AND {due}TRUE"),
    "crash-counts-as-a-publish-attempt": Fault("relay", "attempts -= uncounted", "uncounted = 0"),
    "sender-starts-nothing": Fault(
        "sender",
        "self._store.start(deliveries, is_counted=is_counted)\n        if len(started)",
        "self._store.start(deliveries) if is_counted else deliveries\n        if len(started)",
    ),
    # Settling and fencing.
    "messages-are-settled-without-the-token": Fault(
        "relay",
        "WHERE {id_in_list} AND lease_token = %s\nRETURNING",
        "WHERE {id_in_list} AND %s IS NOT NULL\nRETURNING",
    ),
    "failures-are-settled-without-the-token": Fault(
        "relay", "id = row_id AND lease_token = token", "id = row_id"
    ),
    "deliveries-are-settled-without-the-token": Fault(
        "worker",
        "lease_expires_at = NULL\nWHERE {ids} AND lease_token = %s",
        "lease_expires_at = NULL\nWHERE {ids} AND %s IS NOT NULL",
    ),
    "outage-counts-as-an-attempt": Fault(
        "relay", "WHEN attempts > 0 THEN attempts - 1", "WHEN attempts > 0 THEN attempts"
    ),
    "deliveries-are-started-without-the-token": Fault(
        "worker",
        "AND lease_token = %s {{skip_locked}})) RETURNING id",
        "AND %s::uuid IS NOT NULL {{skip_locked}})) RETURNING id",
    ),
    "next-delivery-is-started-without-the-token": Fault(
        "worker",
        "id = %s AND lease_token = %s {{skip_locked}}",
        "id = %s AND %s IS NOT NULL {{skip_locked}}",
    ),
    "effects-commit-without-the-lease": Fault("worker", "if not is_acked:", "if False:"),
    "crashes-of-workers-are-not-noted": Fault("worker", "(was_interrupted OR is_running)", "FALSE"),
    # Order.
    "pending-deliveries-do-not-block": Fault("worker", " AND pending_id IS NULL", ""),
    "successors-run-after-a-failure": Fault(
        "worker", "is_stored=is_stored, blocks=True", "is_stored=is_stored, blocks=False"
    ),
    "requeued-deliveries-are-not-blocked": Fault(
        "worker",
        "default=Value(Status.BLOCKED.value)",
        "default=Value(Status.PENDING.value)",
    ),
    "requeued-deliveries-wait-for-later-ones": Fault(
        "worker", "if pk > first_ids[key]}", "if False}"
    ),
    "running-deliveries-make-way": Fault(
        "worker",
        "lock_matching(self._rows, ids, _NOT_RUNNING)",
        "lock_matching(self._rows, ids, OPEN)",
    ),
    "ordered-deliveries-are-inserted-as-pending": Fault(
        "worker", "IS NULL THEN 'pending' ELSE 'blocked'", "IS NULL THEN 'pending' ELSE 'pending'"
    ),
    "batch-goes-on-after-a-failure": Fault(
        "relay", "if not self._is_blocked(row, blocked)", "if True"
    ),
    "dead-deliveries-do-not-block": Fault("worker", "dead_id IS NULL OR dead_id > next_id", "TRUE"),
    # Pauses.
    "relay-ignores-topic-pauses": Fault(
        "relay", "row.topic in paused or row.id in locked", "row.id in locked"
    ),
    "deliveries-ignore-topic-pauses": Fault(
        "worker", "delivery.message and delivery.message.topic in topics", "False"
    ),
    "consumer-pauses-are-ignored": Fault("worker", "- skip - paused.consumers", "- skip"),
    "paused-messages-are-overtaken": Fault("relay", "head and row.waits_for(head)", "False"),
    # cancel(), Unique, Replace and stop().
    "started-deliveries-are-cancellable": Fault(
        "worker", '_all(_has("started_at", None), ', "_all("
    ),
    "claimed-messages-are-cancellable": Fault("relay", '_has("leased_by", ""), ', ""),
    "replace-keeps-the-old-message": Fault(
        "relay", "withdraw(database, waiting, successor=message.message_id)", "pass"
    ),
    "unique-forgets-its-message": Fault("relay", "stored.message_id = message.message_id", "pass"),
    "claims-ignore-a-stop": Fault("worker", "if leased.delivery.is_stopped:", "if False:"),
    # Received events.
    "senders-share-their-aggregates": Fault(
        "worker", "owner = (message.source, tenant_of(message))", "owner = (tenant_of(message),)"
    ),
    "received-events-ignore-on-dead": Fault(
        "worker",
        "route is not None and route.on_dead is OnDead.BLOCK",
        "not message.is_received and route is not None and route.on_dead is OnDead.BLOCK",
    ),
    # Locks and deadlines of tasks.
    "dead-tasks-keep-their-lock": Fault(
        "operator", "None if message.topic.startswith(_TASKS) else routes", "routes"
    ),
    "late-tasks-run": Fault("worker", "_first_start(message, delivery) <= deadline", "True"),
    # The inbox.
    "inbox-lets-duplicates-through": Fault(
        "worker",
        "        return set()\n\n    def prepare_inbox",
        "        return {message_id}\n\n    def prepare_inbox",
    ),
    # Operators.
    "messages-in-flight-are-discardable": Fault(
        "relay",
        "rows.not_leased().filter(status__in=UNPUBLISHED)",
        "rows.filter(status__in=UNPUBLISHED)",
    ),
    "discarded-messages-keep-their-token": Fault(
        "relay",
        '_TAKEN_AWAY = {**_DUE_NOW, "lease_token": None, "lease_expires_at": None}',
        "_TAKEN_AWAY = _DUE_NOW",
    ),
    "discarding-unblocks-nothing": Fault(
        "worker", "then=False), default=True),", "then=False), default=False),"
    ),
    "requeued-messages-keep-their-attempts": Fault(
        "relay", '"attempts": 0,\n    "unroutable_since"', '"unroutable_since"'
    ),
    "running-deliveries-are-discardable": Fault(
        "worker",
        "may(Verb.DISCARD, Delivery) & ~conditions.DISCARDED",
        "conditions.DEAD | OPEN",
    ),
    "requeued-messages-lose-their-place": Fault(
        "relay", 'default=F("created_at")', "default=DatabaseNow()"
    ),
    "replay-revives-discarded-deliveries": Fault(
        "operator", "_clear(rows, Verb.REPLAY)", "_clear(rows, Verb.RESEND)"
    ),
    "pruning-ignores-deliveries": Fault("worker", "unneeded=has_none(deliveries)", "unneeded=None"),
    "released-deliveries-forget-their-start": Fault(
        "forwarder", "delivery.was_attempted or delivery.may_have_run", "delivery.may_have_run"
    ),
    "retrying-now-takes-leases": Fault(
        "operator",
        "(deliveries, is_waiting_for_retry(), _DUE_NOW)",
        "(deliveries, OPEN, _DUE_NOW)",
    ),
    "requeue-revives-cancelled-deliveries": Fault(
        "operator", "ended = may(Verb.RESEND, Delivery)", "ended = ~OPEN"
    ),
    "replays-follow-later-events": Fault(
        "operator", "store.move_ahead(destination_id, replayed, later, spares)", "{}"
    ),
    "replay-resets-open-deliveries": Fault(
        "operator",
        "may(Verb.RESEND, Delivery), values",
        "may(Verb.RESEND, Delivery) | OPEN, values",
    ),
    "ended-deliveries-are-marked-as-dead": Fault(
        "operator",
        "(deliveries, OPEN, {**_ENDED, **values})",
        "(deliveries, Q(), {**_ENDED, **values})",
    ),
    "open-deliveries-stop-blocking": Fault(
        "operator", "(deliveries, _BLOCKING, {", "(deliveries, Q(), {"
    ),
    # Outages and reactions.
    "every-claim-is-a-probe": Fault(
        "worker", "others if is_due and not yields else claimed", "others"
    ),
    "outages-never-count": Fault("worker", "previous <= outage.cleared and", "False and"),
    "deliveries-stay-held-back": Fault(
        "worker", "self._store.end_hold(concerned_by(seen), latest.id)", "pass"
    ),
    "second-death-replaces-a-reaction": Fault(
        "worker", "[*(earlier.give_ups or ()), *owed]", "owed"
    ),
    # Limits.
    "one-place-too-many": Fault(
        "worker", "len(quota.places) >= quota", "len(quota.places) > quota"
    ),
    "starts-are-forgotten": Fault("worker", "quota.started_at = self._stored(start)", "pass"),
    # Retries and dead letters.
    "relay-retries-once-too-often": Fault(
        "relay",
        "FAILED if attempts >= policy.max_attempts",
        "FAILED if attempts > policy.max_attempts",
    ),
    "worker-retries-at-once": Fault(
        "worker", "min(max(delay, timedelta(0)), _LONGEST_DELAY)", "timedelta(0)"
    ),
    "requeued-deliveries-keep-their-attempts": Fault(
        "worker", '**_RESUMED,\n    "attempts": 0,', "**_RESUMED,"
    ),
    # Taking work back, and bringing it back.
    "revoked-calls-stand-in-for-new-ones": Fault(
        "recovery Calls", "found.allows(Verb.UNIQUE)", "found.message.status != Status.DISCARDED"
    ),
    "reasons-count-as-attempts": Fault(
        "recovery Calls",
        '_has("replayed_at", None))',
        '_has("replayed_at", None), _has("discard_reason", None))',
    ),
    "forced-replays-include-discards": Fault(
        "recovery Deliveries", "stays = may(Verb.RESTORE, Delivery)", "stays = Q(pk=None)"
    ),
    "replays-undo-discarded-dead-letters": Fault(
        "recovery Broker", "letters = letters_among(rows)", "letters = {}"
    ),
    "dead-letters-outlive-the-inbox": Fault("recovery Broker", "returnable_letters(alias),", ""),
    "handled-messages-stay-dead-letters": Fault(
        "recovery Broker",
        "own.end(answers[Memory.HANDLED], inboxes[queue])",
        "pass",
    ),
    # Blind indexes.
    "new-indexes-miss-untagged-rows": Fault(
        "lookups", "if not untagged.count(index, using, may_be_null=may_be_null):", "if True:"
    ),
    "lookups-miss-the-rows-of-a-missing-key": Fault(
        "lookups", "stored_tags.refuse_unusable(kids, label_of(self.field))", "pass"
    ),
    "lookups-trust-tags-of-other-normalisers": Fault("lookups", "if not is_right:", "if False:"),
    "rotations-let-duplicates-in": Fault("lookups", "if kid == primary.kid:", "if True:"),
    "exclude-drops-erased-values": Fault(
        "lookups",
        'is_known, params = f"{name} IS NOT NULL"',
        'is_known, params = f"({name} IS NULL OR TRUE)"',
    ),
    "values-beyond-the-limit-count-as-matches": Fault(
        "lookups", "if len(candidates) > limit:", "if False:"
    ),
    "decimal-places-keep-their-old-tags": Fault(
        "lookups", "text = self.index_text(self.from_plaintext(plaintext))", "pass"
    ),
    "retired-keys-refuse-lookups": Fault(
        "lookups",
        "for kid in unusable(kids):",
        "for kid in {*kids} - {keyring(INDEX).primary.kid}:",
    ),
}


@cache
def _sources():
    return {path: path.read_text(encoding="utf-8") for path in PACKAGE.rglob("*.py")}


def planted(name):
    """Return the path of the file that the fault changes, and its changed code."""
    fault = FAULTS[name]
    paths = [path for path, text in _sources().items() for _ in range(text.count(fault.old))]
    if len(paths) != 1:
        raise LookupError(
            f"The fault {name} no longer applies: {fault.old!r} occurs {len(paths)} times in the"
            " package instead of once. Update the fault in tests/contract/model/faults.py, and run"
            f" python -m tests.contract.model.plant {name}"
        )
    [path] = paths
    return path, compile(_sources()[path].replace(fault.old, fault.new), path, "exec")
