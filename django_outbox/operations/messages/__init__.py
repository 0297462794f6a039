"""Find the messages in the outbox and their deliveries, explain their state, and requeue, discard or replay them.

Dead work is in two places here: the outbox (changes.py) and the deliveries (deliveries.py). For the dead letters
in ``StoredDeadLetter`` and on brokers, see ``operations/dead_letters/``.

- Selecting: selection.py has the filters, search.py runs them, and counts.py and delivery_lists.py serve the lists.
- Explaining: states.py for one row, outcomes.py for a message with its deliveries, story.py for each of its
  receivers, failed.py for a page of messages, and faults.py for groups of errors.
- Sending again: changes.py for all consumers, and replay_to_consumer.py for one. forgotten.py and replay_order.py
  decide what they skip.
"""
