"""The consumers that ``outbox_consume`` runs."""

from django.conf import settings

from django_outbox.consumers import consumer, handling
from tests.faults.seeded.shop.handling import handle, work
from tests.faults.seeded.shop.models import Latest

if settings.SHOP.batch:

    @consumer("order.*", name="ledger", batch=settings.SHOP.batch)
    def book_many(messages):
        for message in messages:
            with handling("ledger", message):
                handle("ledger", message)

elif not settings.SHOP.has_two_services:

    @consumer("order.*", name="ledger")
    def book(message):
        handle("ledger", message)


if settings.SHOP.on_database:

    @consumer("order.*", name="audit")
    def audit(message):
        """Handle every event, including those for which the ledger fails."""
        work("audit", message.id, message.attempt, "good", message.payload["customer"])


if settings.SHOP.drop_stale:

    @consumer("order.*", name="latest", drop_stale=True)
    def remember(message):
        state, is_new = Latest.objects.get_or_create(
            aggregate=message.aggregate_id, defaults={"sequence": message.sequence}
        )
        if not is_new:
            state.went_back |= state.sequence >= message.sequence
            state.sequence = message.sequence
            state.save()


@consumer("note.made", name="notes")
def note(message):
    handle("notes", message)
