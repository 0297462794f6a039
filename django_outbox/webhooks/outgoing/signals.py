"""The Django signals of outgoing webhooks."""

from __future__ import annotations

from django.dispatch import Signal

#: Sent by a sender after it has recorded the results of requests. Arguments: ``attempts`` (list of
#: ``AttemptRecord``). ``sender`` is ``Endpoint``.
webhooks_attempted = Signal()
