"""``SEND_RECEIPTS=true`` mails a receipt for each payment, which the relay prints on its console."""

from typing import Any

import django
import environ


def configure(settings: dict[str, Any], env: environ.Env) -> None:
    if not env.bool("SEND_RECEIPTS", default=False):
        return
    settings["SEND_RECEIPTS"] = True
    # Mail commits with its transaction. Name Django's SMTP backend instead to really send it.
    console = "django.core.mail.backends.console.EmailBackend"
    if django.VERSION >= (6, 1):
        settings["MAILERS"] = {
            "default": {"BACKEND": "django_outbox.mail.EmailBackend", "OPTIONS": {"using": "real"}},
            "real": {"BACKEND": console},
        }
    else:
        settings["EMAIL_BACKEND"] = "django_outbox.mail.EmailBackend"
        settings["OUTBOX"]["MAIL"] = {"BACKEND": console}
