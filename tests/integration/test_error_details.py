"""The message of an exception is logged with DEBUG or SHOW_ERROR_DETAILS, and is never in a reason."""

from __future__ import annotations

from io import StringIO

import pytest
from django.core.management import CommandError, call_command

from django_outbox.consumers import consumer, once_outside
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.policy import GiveUp
from django_outbox.consumers.registry import consumer_named, isolated_registry
from django_outbox.exceptions import RejectMessage
from django_outbox.foundation.logs.error_details import error_summary, error_traceback
from django_outbox.management.output import OutboxCommand
from django_outbox.models import ExternalCall, OutboxMessage
from django_outbox.publishers.base import unexpected_error
from tests.support.journeys import produce, relay_all
from tests.support.messages import received

pytestmark = pytest.mark.slow


LOCAL = {"default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}}
VALUE, CAUSE = "Zyxwvut", "Qponmlk"
FORGED = "x\nFORGED\x1b[2J\x9b\u202e\u2028"


@pytest.fixture(
    params=[(False, None, False), (True, None, True), (False, True, True), (True, False, False)],
    ids=["production", "debug", "turned-on", "turned-off"],
)
def is_shown(request, settings, outbox_settings):
    settings.DEBUG, chosen, expected = request.param
    if chosen is not None:
        outbox_settings(SHOW_ERROR_DETAILS=chosen)
    return expected


@pytest.fixture
def failing(database, outbox_settings):
    """Declare a consumer that raises the given error."""
    outbox_settings(PUBLISHERS=LOCAL, MAX_ATTEMPTS=1)

    def declare(error):
        @consumer("#", name="failing", max_attempts=1)
        def fail(message):
            raise error from KeyError(CAUSE)

        return consumer_named("failing")

    with isolated_registry():
        yield declare


def output_of(*command):
    out = StringIO()
    call_command(*command, stdout=out)
    return out.getvalue()


def assert_harmless(text):
    assert "FORGED" in text
    assert all(line.isprintable() for line in text.split("\n"))
    assert "\nFORGED" not in text


def test_a_local_consumer_is_reported_in_log_row_and_commands(failing, is_shown, caplog):
    failing(TypeError(VALUE))
    produce()
    relay_all()
    for text in (OutboxMessage.objects.get().last_error, output_of("outbox_stats")):
        assert "TypeError" in text
        assert VALUE not in text
    assert "TypeError" in caplog.text
    assert (VALUE in caplog.text) is is_shown
    assert (CAUSE in caplog.text) is is_shown
    assert "in fail\n" in caplog.text


def test_the_reason_for_a_broker_never_has_the_message(failing, is_shown, caplog):
    disposition = deliver(failing(TypeError(VALUE)), received())
    assert isinstance(disposition, GiveUp)
    assert VALUE not in disposition.reason
    assert (VALUE in caplog.text) is is_shown


def test_an_external_call_is_reported_in_its_row(database, is_shown):
    def call(key):
        raise TimeoutError(VALUE)

    with pytest.raises(TimeoutError):
        once_outside(received(), call, name="pay")
    assert ExternalCall.objects.get().last_error == "TimeoutError"


def test_a_publisher_that_raises_is_reported_in_the_log(is_shown, caplog):
    (receipt,) = unexpected_error("default", OSError(VALUE), [received()])
    assert (VALUE in caplog.text) is is_shown
    assert VALUE not in receipt.reason


def test_groups_notes_and_cycles_are_shown_without_their_line_breaks(settings):
    settings.DEBUG = True
    member = ValueError(VALUE, FORGED)
    member.add_note(FORGED)
    group = ExceptionGroup(FORGED, [member])
    member.__context__ = group
    assert VALUE in error_traceback(group)
    assert_harmless(error_traceback(group))


def test_an_exception_without_a_text_is_still_named(settings):
    class Broken(Exception):
        def __str__(self):
            raise RuntimeError

    settings.DEBUG = True
    assert "Broken" in error_summary(Broken())


@pytest.mark.parametrize("error", [RejectMessage(FORGED), ValueError(FORGED)], ids=type)
def test_a_reason_forges_no_line_in_the_log(failing, settings, caplog, error):
    settings.DEBUG = True
    failing(error)
    produce()
    relay_all()
    assert_harmless(caplog.text)


@pytest.mark.parametrize("command", [("outbox_stats",), ("outbox_requeue", "--all", "--dry-run")])
def test_a_stored_text_forges_no_line_in_a_command(database, command):
    produce()
    OutboxMessage.objects.update(status="dead", topic=FORGED, last_error=FORGED[2:])
    assert_harmless(output_of(*command))


def test_the_error_of_a_command_forges_no_line():
    class Failing(OutboxCommand):
        requires_system_checks = ()

        def handle(self, **options):
            raise CommandError(FORGED)

    with pytest.raises(CommandError) as caught:
        call_command(Failing())
    assert_harmless(str(caught.value))


def test_a_long_last_error_keeps_its_remedy(failing):
    failing(RejectMessage(f"{'x' * 5000} REMEDY"))
    produce()
    relay_all()
    assert OutboxMessage.objects.get().last_error.endswith("REMEDY")
