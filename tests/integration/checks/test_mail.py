"""The checks of e-mail."""

import pytest

from django_outbox.conf import settings_problems
from django_outbox.mail.checks import check_backends, check_encryption
from tests.support.smtp import HAS_MAILERS, OUTBOX_BACKEND

pytestmark = pytest.mark.filterwarnings(
    "ignore::PendingDeprecationWarning", "ignore::DeprecationWarning"
)


def ids():
    return [each.id for check in (check_backends, check_encryption) for each in check()]


@pytest.mark.parametrize("backend", [OUTBOX_BACKEND, "no.such.Backend", "django.VERSION"])
def test_the_real_backend_must_send(settings, outbox_settings, backend):
    settings.EMAIL_BACKEND = OUTBOX_BACKEND
    assert ids() == []
    outbox_settings(MAIL={"BACKEND": backend})
    assert ids() == ["django_outbox.E140"]


@pytest.mark.skipif(not HAS_MAILERS, reason="MAILERS needs Django 6.1")
@pytest.mark.parametrize("options", [{}, {"using": "default"}, {"using": "x"}, {"host": "x"}])
def test_a_mailer_must_name_a_real_one(settings, outbox_settings, options):
    settings.MAILERS = {"default": {"BACKEND": OUTBOX_BACKEND, "OPTIONS": options}}
    outbox_settings(MAIL={"BACKEND": "ignored"})
    assert ids() == ["django_outbox.E140", "django_outbox.E141"]


def test_plaintext_mail_is_reported(settings):
    settings.OUTBOX_ENCRYPTION = {}
    assert ids() == []
    settings.EMAIL_BACKEND = OUTBOX_BACKEND
    assert ids() == ["django_outbox.W142"]


def test_invalid_encryption_settings_are_left_to_their_own_check(settings):
    settings.EMAIL_BACKEND = OUTBOX_BACKEND
    settings.OUTBOX_ENCRYPTION = {"ON_ERROR": "x"}
    assert ids() == []


@pytest.mark.parametrize(
    "value", ["smtp", {"MAX_BYTE": 1}, {"MAX_BYTES": "1"}, {"BACKOFF_CAP": "x"}]
)
def test_wrong_options_are_named(outbox_settings, value):
    outbox_settings(MAIL=value)
    [(problem, _)] = settings_problems()
    assert problem.startswith("OUTBOX['MAIL']")
