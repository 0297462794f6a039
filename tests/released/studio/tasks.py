import os

from celery import signals

from crm.consumers import note
from studio.celery import app

NO_ID = "01a29759-95a0-724e-8313-536f955a1ad5"
STORING = bool(os.environ.get("STORING"))


def work(self, text, while_storing=""):
    """Note the call. While the data is being stored, it may end in another way."""
    if STORING and while_storing == "retry":
        raise self.retry(countdown=50 * 365 * 86400)
    if STORING and while_storing == "fail":
        raise ValueError("not yet")
    if STORING and while_storing == "crash":
        os._exit(0)
    note(self.request.id, NO_ID, f"{text}, retries: {self.request.retries}")
    return f"{text} after {self.request.id}"


plain = app.task(work, name="studio.plain", bind=True)
late = app.task(work, name="studio.late", bind=True, acks_late=True)
atomic = app.task(work, name="studio.atomic", bind=True, atomic=True)


@signals.task_success.connect
def crash_after_the_commit(sender, **kwargs):
    if STORING and sender.request.id == "committed":
        os._exit(0)
