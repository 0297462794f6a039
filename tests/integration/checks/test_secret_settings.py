"""No reader of the settings prints a secret, and the project's own code still gets the real values."""

import copy
import json
import pickle
import sys
from types import MappingProxyType

import pytest
from django.utils.safestring import SafeString

from django_outbox.foundation.libraries.secret_settings import check_secrets, mask_secrets
from tests.support import forks
from tests.support.small_project import SETTINGS, small_project

KEY = "8Yl8zn+4Wk3sQ7YxqJq1sPpF0nM3l0Jv9aB2yS5xTtA="
TOPIC_KEY = "q5CkP1yV7dNw0oL2mXr9ZsTfH4uJb8gEaK3iRvQxW6c"
JWK = {"kty": "oct", "kid": "a", "alg": "A256KW", "k": TOPIC_KEY}
SECRETS = {
    "OUTBOX_ENCRYPTION": {
        "KEYRINGS": {"default": {"primary": {"a": KEY}}},
        "TOPIC_KEYS": {"invoice.issued": json.dumps(JWK), "invoice.paid": JWK},
        "KMS": {"default": {"BACKEND": "shop.Hsm", "PIN": "hunter2"}},
    },
    "OUTBOX": {
        "PUBLISHERS": {
            "rabbit": {"URL": ("amqp://shop:hunter2@127.0.0.1:1/shop",), "EXCHANGE": "visible"},
            "kafka": {"OPTIONS": {"sasl.password": "hunter2", "ssl.key.pem": b"hunter2"}},
        },
        "TOPOLOGY": {"MANAGEMENT_URL": "http://shop:hunter2@127.0.0.1:1"},
    },
    "OUTBOX_WEBHOOKS": {"INCOMING": {"stripe": {"SECRETS": ["hunter2"]}}},
    "TASKS": {"default": {"OPTIONS": {"LOCK_SECRET": "hunter2"}}},
}
APP = """
from celery import Celery

app = Celery("shop", broker="memory://")
app.config_from_object("django.conf:settings", namespace="CELERY")
"""
INSPECT_CONF = """
import shop, types
from celery.worker.control import conf
from kombu.utils.json import dumps

print(dumps(conf(types.SimpleNamespace(app=shop.app))))
"""
ERROR_REPORTS = """
from django.views.debug import ExceptionReporter

reporter = ExceptionReporter(None, ValueError, ValueError(), None)
print(reporter.get_traceback_html(), reporter.get_traceback_text())
"""
SENTRY = """
import json, sys
from django.conf import settings
from sentry_sdk.utils import serialize_frame

def fail(outbox, encryption, webhooks):
    print(json.dumps(serialize_frame(sys._getframe())["vars"]))

fail(settings.OUTBOX, settings.OUTBOX_ENCRYPTION, settings.OUTBOX_WEBHOOKS)
"""


@pytest.fixture
def project(tmp_path):
    with small_project(tmp_path, "sqlite") as project:
        lines = [f"{name} = {value!r}" for name, value in SECRETS.items()]
        project.write("settings.py", "\n".join([SETTINGS, *lines]))
        project.write("shop.py", APP)
        yield project


def assert_masked(printed):
    assert "visible" in printed
    assert [each for each in (KEY, TOPIC_KEY, "hunter2") if each in printed] == []


@pytest.mark.slow
@pytest.mark.canary
@pytest.mark.parametrize(
    "reader",
    ["$ diffsettings", INSPECT_CONF, ERROR_REPORTS, SENTRY],
    ids=["diffsettings", "inspect conf", "debug page and mail", "sentry"],
)
def test_a_reader_of_the_settings_shows_no_secret(project, reader, no_forks):
    assert_masked(project.run(reader))


@pytest.mark.slow
@pytest.mark.canary
@pytest.mark.parametrize("app", ["django_outbox", "django_outbox.encryption"])
def test_celery_report_shows_no_secret(project, app):
    ran = forks.run(
        [sys.executable, "-m", "celery", "-A", "shop", "report"],
        cwd=project.directory,
        env=project.env | {"APPS": app, "CELERY_SKIP_CHECKS": "1"},
        capture_output=True,
        text=True,
    )
    assert_masked(ran.stdout)


def masked(settings, **options):
    """Return a publisher's options as they are after start-up."""
    settings.OUTBOX = {"PUBLISHERS": {"auth": options}}
    mask_secrets()
    return options


def test_topic_keys_shows_the_name_of_a_variable_but_no_key_in_its_place(settings):
    topics = {"a": "INVOICE_KEYS", "b": TOPIC_KEY, "c": "AB12" * 16}
    settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": topics}
    mask_secrets()
    assert repr(topics) == repr({"a": "INVOICE_KEYS", "b": "********", "c": "********"})

    settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": MappingProxyType({"a": "INVOICE_KEYS"})}
    assert check_secrets() == []


def test_code_gets_the_real_values(settings):
    given = {"URL": "amqp://shop:hunter2@mq/", "TOKEN": "hunter2"}
    options = masked(settings, **given)
    assert "hunter2" not in repr(options)
    assert options == given
    assert json.loads(json.dumps(options)) == given
    assert pickle.loads(pickle.dumps(options)) == given
    assert copy.deepcopy(options) == given
    assert f"{options['TOKEN']}" == str(options["TOKEN"]) == "hunter2"


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("amqp://shop:a/b@c#d@mq:5672/shop", "amqp://********@mq:5672/shop"),
        ("https://token@api.example", "https://********@api.example"),
        ("shop:hunter2@proxy:3128", "********@proxy:3128"),
        ("redis://cache/0?db=1&password=a&b", "redis://cache/0?db=1&password=********"),
        ("Endpoint=sb://bus;SharedAccessKey=a", "Endpoint=sb://bus;SharedAccessKey=********"),
        ("amqp://mq:5672/shop", "amqp://mq:5672/shop"),
    ],
)
def test_only_the_credentials_of_an_address_are_masked(settings, url, shown):
    assert repr(masked(settings, URL=url)["URL"]) == repr(shown)


def test_names_and_paths_stay_readable_for_error_messages(settings):
    options = masked(
        settings, EXCHANGE="a", TOPICS={"auth.#": "b"}, TLS={"key": "c"}, TOKEN_FILE="d", SECRET=""
    )
    assert "*" not in repr(options)


@pytest.mark.parametrize(
    "keyrings", [MappingProxyType({"default": KEY}), {"default": SafeString(KEY)}]
)
def test_a_secret_that_cannot_be_masked_gets_a_warning(settings, keyrings):
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": keyrings}
    [warning] = check_secrets()
    assert warning.id == "django_outbox.W330"
    assert "OUTBOX_ENCRYPTION['KEYRINGS']['default']" in warning.msg
    assert KEY not in str(warning)


def test_a_masked_secret_gets_no_warning(settings):
    masked(settings, URL=["amqp://shop:hunter2@mq/"], TOKEN=b"hunter2")
    assert check_secrets() == []
