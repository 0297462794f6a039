import json
import os

from tests.sharded.router import Router

SECRET_KEY = "only-for-this-project"
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["django_outbox", "django_outbox.encryption", "tests.sharded.shop"]
#: The port of each database, whose name is its alias.
DATABASES = {
    alias: {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": alias,
        "USER": "postgres",
        "HOST": "127.0.0.1",
        "PORT": port,
    }
    for alias, port in json.loads(os.environ["SHARDS"]).items()
}
DATABASE_ROUTERS = [Router()]
OUTBOX = {
    "SOURCE": "/shop",
    "DATABASES": list(DATABASES),
    "PUBLISHERS": {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}},
    **json.loads(os.environ["OUTBOX"]),
}
STORAGES = {
    "journal": {
        "BACKEND": "django.core.files.storage.FileSystemStorage",
        "OPTIONS": {"location": "journal"},
    }
}
OUTBOX_ENCRYPTION = {
    "KEYRINGS": {
        "default": "a:primary:8Yl8zn+4Wk3sQ7YxqJq1sPpF0nM3l0Jv9aB2yS5xTtA=",
        "index": "i:primary:q5CkP1yV7dNw0oL2mXr9ZsTfH4uJb8gEaK3iRvQxW6c=",
        "subjects": "s:primary:m2CkP1yV7dNw0oL2mXr9ZsTfH4uJb8gEaK3iRvQxW7c=",
    },
    "ERASURE_JOURNAL": "journal",
}
