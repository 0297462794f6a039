"""The relay, which claims outbox messages, passes them to their publishers and settles them.

Read ``loop`` first, and then its three steps: ``claim``, ``publish`` and ``settle``. Their decisions
are in ``policy``, ``outcomes`` counts and signals their results, and ``breakers`` knows which brokers
are down. ``creating``, ``process``, ``reporting`` and ``health`` create, run and watch a relay.

An ordinary event needs none of the other modules:

* ``gate`` and ``paused_messages`` apply pauses.
* ``forwarding`` serves the routes that have several publishers.
* ``unroutable`` handles topics that reach nobody.
* ``holding`` keeps later events behind one that cannot be sent yet.
* ``overtaking`` lets the messages of a recent commit go before a backlog.
* ``jobs`` is the hook for recurring work, such as the schedules.
* ``on_commit`` and ``runner`` run a relay inside another process.
"""
