"""The core pages and the recipe that names a task, followed in one project on MariaDB and RabbitMQ."""

import re

import pytest

from tests.docs.celery_project_page import (
    ENTRIES,
    enqueue,
    follow_the_page,
    project,
    wait_for_entries,
)
from tests.support.pages import opening, section

__all__ = ["project"]

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.timeout(600),
    pytest.mark.parametrize("project", ["rabbitmq+mysql"], indirect=True),
]

RECIPE, PROCESSES = section(
    "howto/celery-publisher.md", "Send events through RabbitMQ to a Celery task"
).split("Then start the relay")
RELAY, WORKER = re.findall(r"^\$ (.+)", PROCESSES, re.MULTILINE)
DESTROYING, _ = section("encryption.md", "Disable or destroy a key").split("\n### ")
[DESTROY] = re.findall(r"^\$ (.+)", DESTROYING, re.MULTILINE)
NO_WAIT = "from django_outbox.encryption import rotation\nrotation.NOTICED_AFTER = 0\n"
CHECK = "python manage.py check --deploy --tag django_outbox"


def reported(project, options=""):
    """Return the ids of the checks' messages."""
    return re.findall(r"\(django_outbox\.(\w+)\)", project.run(f"{CHECK} {options}"))


def test_an_invoice_goes_through_rabbitmq_and_outlives_its_first_key(project, rabbitmq):
    issuing, searching = follow_the_page(project).split("A moment later")
    project.reader.do(opening("durable-tasks.md") + RECIPE)
    assert reported(project) == []

    # No worker is running yet, so only the command can publish the event and its duplicate.
    project.start("relay", RELAY)
    project.reader.do(issuing)
    published = "SELECT id FROM django_outbox_outboxmessage WHERE status = 'published'"
    project.wait_until(lambda: project.query(published), "the event is published")
    project.stop("relay")
    project.run("python manage.py outbox_replay --all && python manage.py outbox_relay --once")
    rabbitmq.disconnect()  # The connection has been idle.
    assert rabbitmq.count("invoices") == 2
    project.start("worker", f"{WORKER} -c 1")
    wait_for_entries(project, ["A-1"])
    project.reader.do(searching)
    assert reported(project, "--database default") == []
    assert "Problems" not in project.run("python manage.py outbox_stats")
    project.stop("worker")

    project.reader.do(section("encryption.md", "Rotate keys"))
    project.append("billing/events.py", NO_WAIT)
    project.run(f"{DESTROY} > destroyed")
    entry = (project.directory / "destroyed").read_text().split()[-1]
    assert entry.startswith("2026a:destroyed:")
    _, new = project.reader.env["OUTBOX_KEYRING"].replace(",", " ").split()
    project.reader.env["OUTBOX_KEYRING"] = f"{entry} {new}"
    project.run("python manage.py outbox_keys status")
    project.reader.do(searching)
    project.start("worker", f"{WORKER} -c 1")
    project.python(enqueue("A-2"))
    wait_for_entries(project, ["A-2"])
    assert sorted(project.query(ENTRIES)) == ["A-1", "A-2"]


@pytest.mark.full
def test_the_checks_name_only_a_task_that_the_recipe_does_not_reach(project):
    renamed = 'consumer_name="ledger.book", topics='
    follow_the_page(project, lambda text: text.replace("topics=", renamed))
    project.reader.do(RECIPE)
    project.append("shop/settings.py", 'OUTBOX["ROUTES"] = []\n')
    assert reported(project) == []

    project.append("shop/settings.py", 'OUTBOX["ROUTES"].append(("#", {}))\n')
    errors = ["django_outbox.E218"]  # The long form has only the warnings.
    project.append("shop/settings.py", f"SILENCED_SYSTEM_CHECKS = {errors}\n")
    project.append(
        "ledger/tasks.py", re.findall(r"```python\n(.*?)```", opening("retries.md"), re.S)[0]
    )
    assert reported(project) == []  # It gets the events from the database.
    project.append(
        "shop/settings.py", 'OUTBOX["ROUTES"].insert(0, ("invoice.*", {"publisher": "invoices"}))\n'
    )
    [warning] = re.findall(r"E021.*", project.run(CHECK, fails=True))
    assert "'tax_office.report'" in warning

    names = 'OUTBOX["CELERY"]["SEND_TO"]["invoices"]'
    project.append(
        "shop/settings.py", f'{names} = {{"invoice.issued": "tax_office.report"}} | {names}\n'
    )
    [warning] = re.findall(r"E021.*", project.run(CHECK, fails=True))
    assert "'ledger.book' handles 'invoice.issued'" in warning
    project.append("shop/settings.py", f'del {names}["invoice.issued"]\n')

    project.append(
        "shop/settings.py",
        'OUTBOX["ROUTES"][0] = ("invoice.*", {"publisher": ["default", "invoices"]})\n',
    )
    assert reported(project) == []
