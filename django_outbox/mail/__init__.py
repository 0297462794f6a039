"""Send e-mail through the outbox, so that a mail commits with the surrounding transaction.

``backend`` stores a mail in the form that ``content`` defines. A relay passes it to ``publisher``, which sends
it through the project's real backend (``mailers``), and ``failures`` and ``refusals`` decide what an
error means.
"""

from django_outbox.mail.backend import EmailBackend
from django_outbox.mail.options import UnstorableOption

__all__ = ["EmailBackend", "UnstorableOption"]
