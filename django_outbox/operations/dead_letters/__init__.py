"""Dead letters: where they are stored, and how operators list, requeue and discard them.

A dead letter is in one of three places. Each implements the interface in actions.py, and stores.py combines them.

- Among the deliveries, for every consumer that runs on them, which includes all Celery tasks: deliveries.py.
- In the table ``StoredDeadLetter``: table.py and table_queue.py. storing.py writes its rows, which are the messages
  that a Celery worker could not store as events, those of users' transports (own_transports.py), and those that
  mover.py takes from a broker. Rows can also hold the messages of failed Celery tasks.
- In a broker's dead-letter queue, for the consumers that read a broker themselves, and for what the reader of
  ``RECEIVE_FROM`` refuses: brokers.py.

reading.py finds the event in a dead letter, and inboxes.py asks whether its consumers have handled it since.
A message that a relay could not publish is no dead letter. It is dead in the outbox, which ``operations/messages/`` serves.
"""
