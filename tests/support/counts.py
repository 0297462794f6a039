"""Numbered messages without a broker, and the gaps between them."""

from django_outbox.messages.counts import COUNT_HEADER, count_in

NOW = 1_800_000_000


def begin(run, size=1, *, at=NOW, enqueued=None, source="/billing"):
    """Number a batch, and return its messages as a receiver reads them."""
    texts = [run.take(enqueued or at, at)[1] for _ in range(size)]
    return [count_in({COUNT_HEADER: it, "ce-source": source}, is_redelivered=False) for it in texts]


def settle(run, batch, confirmed):
    for each in batch:
        run.settle(each.number, is_confirmed=each in confirmed)


def send(run, size=1, **options):
    batch = begin(run, size, **options)
    settle(run, batch, batch)
    return batch


def noticed(seen):
    return [gap for gap in seen.gaps if gap.noticed]


def missing(seen):
    return sum(gap.last - gap.first + 1 for gap in noticed(seen))
