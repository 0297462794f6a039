"""The stored name of the consumer of durable tasks appears in command lines, and in no sentence."""

import re
from html import unescape

import pytest
from django.core.management import CommandError
from django.utils import timezone
from django.utils.html import strip_tags

from django_outbox.foundation.logs.safety import get_logger
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.stats import collect_stats
from django_outbox.transports.handling import log_dead_letter
from tests.integration.admin.conftest import LIST
from tests.support.stored_calls import HOUR, delivered, run, running, worker

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("durable")]
NAME = "celery-tasks"
OWN = f"--consumer={NAME}"


def mentions(text):
    """Return the mentions that are neither an option's value nor the key that begins a listing's line."""
    prose = re.sub(
        rf"(--[a-z-]+[\s=]+(consumer:)?|^consumer[: ]){NAME}", "", text, flags=re.MULTILINE
    )
    assert not re.findall(r"\s--?[A-Za-z][\w-]*[\s=]+\S*durable\s+tasks", text)
    return re.findall(rf".{{0,50}}{NAME}.{{0,30}}", prose)


@pytest.fixture
def calls(durable):
    worker("celery@one", "mail", busy_for=90, running_for=90)
    failed = {"attempts": 1, "last_cause": "raised", "last_error": "ValueError"}
    return [
        *delivered(status="dead", **failed),
        *delivered("shop.news", status="dead", **failed),
        *delivered(available_at=timezone.now() - HOUR),
        *delivered(**running()),
    ]


def test_commands_and_their_logs(calls, caplog):
    caplog.set_level("DEBUG", "django_outbox")
    texts = [each.summary for each in diagnose(collect_stats())]
    lines = [
        "stats",
        f"pause {OWN} --reason=upgrade",
        "stats",
        f"resume {OWN}",
        f"resume {OWN}",
        "dead_letters",
        "requeue --all",
        f"dead_letters --requeue --id={calls[0].message_id}",
        f"dead_letters --discard --id={calls[1].message_id} --reason=old",
        f"discard {OWN} --status=pending --all --dry-run",
        f"requeue {OWN} --status=discarded --all",
        f"replay {OWN} --force --task=shop.mail",
        "consumers",
    ]
    texts += [run(*f"outbox_{each}".split()) for each in lines]
    with pytest.raises(CommandError) as refused:
        run("outbox_consumers", "--remove", NAME)
    assert mentions("\n".join([*texts, str(refused.value), *caplog.messages])) == []


def test_log_records_keep_the_name_for_programs(caplog):
    get_logger("django_outbox.consumers").warning("%s: failed", NAME, extra={"consumer": NAME})
    log_dead_letter("1", NAME, "ValueError")
    assert mentions(caplog.text) == []
    assert (caplog.records[0].consumer, caplog.records[1].queue) == (NAME, NAME)


@pytest.mark.parametrize(
    "command", ["-Q %s", "--consumer=%r", "--queue consumer:%s", "outbox_x %s"]
)
def test_a_logged_command_line_keeps_the_name(command, caplog):
    text = f"%d%% of %s failed. Use {command} for %s."
    get_logger("django_outbox.consumers").warning(text, 5, *[NAME] * 3, extra={"queue": NAME})
    assert caplog.messages == [text % (5, "durable tasks", NAME, "durable tasks")]


def test_pages(calls, admin_client):
    run("outbox_pause", OWN, "--reason=upgrade")
    paths = ["", "dashboard/", "consumers/", "dead-letters/", f"consumers/consumer/?name={NAME}"]
    paths += ["consumers/task/?name=shop.mail", *(f"{each.pk}/change/" for each in calls)]
    urls = [LIST + each for each in paths]
    urls += [LIST.replace("outboxmessage", each) for each in ("pause", "consumerprocess")]
    found = []
    for url in urls:
        page = admin_client.get(url)
        assert page.status_code == 200, url
        labels = re.findall(r'(?:title|aria-label)="([^"]*)"', page.text)
        found += [
            (url, it) for it in mentions(unescape("\n".join([strip_tags(page.text), *labels])))
        ]
    assert not found, "\n".join(map(str, found))
