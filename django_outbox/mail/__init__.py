"""Send e-mail through the outbox, so that a mail commits with the surrounding transaction.

``backend`` stores a mail in the form that ``content`` defines. A relay passes it to ``publisher``, which sends
it through the project's real backend (``mailers``), and ``failures``, ``services`` and ``refusals`` decide
what an answer means. Each mailer has its own relay (``relays``), and ``recipients`` finds mail by an address.
``apps.py`` registers the system ``checks``, and ``status`` for the dashboard.

The names are imported on first use, so that threads can import this package and its modules at once
(docs/decisions/start-up.md).
"""

lazy from django_outbox.mail.backend import EmailBackend
lazy from django_outbox.mail.options import UnstorableOption
lazy from django_outbox.mail.recipients import find_mail, forget_recipient

__all__ = ["EmailBackend", "UnstorableOption", "find_mail", "forget_recipient"]
