"""The public ``requeue()`` function, which is documented in docs/reference/api.md."""

from __future__ import annotations

from dataclasses import dataclass

from django_outbox.operations.messages.changes import CHUNK, REQUEUE, Messages, Progress

__all__ = ["requeue"]


@dataclass(frozen=True, slots=True)
class Requeued:
    """The numbers of messages that ``requeue()`` requeued and skipped."""

    requeued: int = 0
    in_flight: int = 0
    """The number of messages skipped because a relay is publishing them."""
    not_failed: int = 0
    """The number of messages skipped because there is no failure to retry now.

    They are published, discarded or paused, or are still waiting for their first attempt.
    """
    forgotten: int = 0
    """The number of old messages skipped because another service may have handled and forgotten them."""


def requeue(
    messages: Messages, *, chunk: int = CHUNK, progress: Progress | None = None
) -> Requeued:
    """Make dead and retrying messages due immediately, as the ``outbox_requeue`` command does.

    Dead messages become pending again, and their attempt count is reset. Retrying and postponed
    messages keep their attempt count. All other messages are skipped, and so are retrying messages
    in the state ``paused``, revoked calls, and old messages that another service may have handled and
    forgotten. To send one of those, use ``outbox_requeue --id``.

    Only the outbox is changed. A message or a task that has failed in a worker is already published,
    so requeue it with ``call_command("outbox_dead_letters", "--requeue", …)``.

    :param messages: A queryset of ``OutboxMessage`` objects.
    :param chunk: The number of messages to change per transaction.
    :param progress: A function that is called after each chunk with the number of messages
        inspected so far.
    :returns: An object with four counts: ``requeued``, ``in_flight`` (skipped because a relay is
        publishing them), ``forgotten`` and ``not_failed`` (skipped for any other reason).
    """
    done = REQUEUE.apply(messages, chunk=chunk, progress=progress)
    return Requeued(done.changed, done.in_flight, done.others, done.forgotten)
