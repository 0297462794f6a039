"""The page about two services, followed on RabbitMQ."""

import re
import sqlite3
from contextlib import closing
from uuid import UUID, uuid5

import pytest

from tests.docs.celery_project import Terminals
from tests.docs.celery_project_page import INSTALLATION, delete_queues
from tests.support.pages import opening, section

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(600)]

PAGE = "two-services.md"
DELIVERIES = "django_outbox_delivery WHERE"
LOCAL_TASK = """
from celery import shared_task
from django_outbox.contrib.celery import ConsumerTask

@shared_task(base=ConsumerTask, topics=["invoice.*"])
def remind(message): ...
"""
SEARCH = """
from django.test import Client
client = Client(SERVER_NAME="localhost")
client.force_login(User.objects.create_superuser("admin"))
found = client.post("/admin/django_outbox/outboxmessage/search/", {{"text": {!r}}}, follow=True)
print(found.content.count(b'name="_selected_action"'))
"""


def commands(text):
    return re.findall(r"^\$ (.+)", text, re.MULTILINE)


RUNNING, BOOKED = section(PAGE, "Run both services").split("A moment later")
RELAY, WORKER, ISSUE = commands(RUNNING)
[BILLING_WORKER] = re.findall(r"`(celery .*?)`", BOOKED)


@pytest.fixture
def terminals(tmp_path, rabbitmq, monkeypatch):
    for variable in ("OUTBOX_KEYRING", "OUTBOX_INDEX_KEYRING"):
        monkeypatch.delenv(variable, raising=False)
    delete_queues(rabbitmq)  # Other pages use the same names.
    with closing(Terminals(tmp_path, {"BROKER_URL": rabbitmq.url})) as terminals:
        yield terminals
    delete_queues(rabbitmq)


def query(terminals, service, sql):
    with closing(sqlite3.connect(terminals.directory / service / "db.sqlite3")) as database:
        return database.execute(sql).fetchall()


def wait_for_rows(terminals, service, rows, number):
    sql = f"SELECT count(*) FROM {rows}"
    terminals.wait_until(lambda: query(terminals, service, sql) == [(number,)], sql)


def edit_variable(terminals, service, name, change):
    path = terminals.directory / service / ".env"
    [value] = re.findall(rf"^{name}=(.*)", path.read_text(), re.MULTILINE)
    path.write_text(path.read_text().replace(value, change(value)))


def swap_states(keyring):
    return keyring.replace("6a:primary", "6a:retired").replace("7a:retired", "7a:primary")


def test_the_ledger_books_each_invoice_although_it_starts_late_and_the_key_changes(
    terminals, rabbitmq
):
    do, run = terminals.reader.do, terminals.run
    do(opening(PAGE).replace(INSTALLATION, "") + section(PAGE, "Billing sends the event"))
    terminals.start("relay", RELAY)
    run(ISSUE)
    messages = "django_outbox_outboxmessage WHERE"
    wait_for_rows(terminals, "billing", f"{messages} status = 'pending' AND last_error <> ''", 1)

    do(section(PAGE, "The ledger handles it"))
    terminals.start("worker", f"{WORKER} -c 1")
    wait_for_rows(terminals, "ledger", "ledger_entry", 1)
    do(BOOKED)
    logged = re.compile(r"Task ledger\.book_invoice\[[-\w]+\] succeeded in [\d.]+s: 'handled'")
    terminals.wait_until(lambda: logged.search(terminals.log("worker")), "the task is logged")
    for service in ("billing", "ledger"):
        checked = run(f"python {service}/manage.py check --deploy --tag django_outbox")
        assert "no issues" in checked
        assert "Problems" not in run(f"python {service}/manage.py outbox_stats")
    variables = terminals.directory / "ledger/.env"
    variables.write_text(variables.read_text(), encoding="utf-8-sig")
    assert "Invalid line" not in run("python ledger/manage.py check 2>&1")
    variables.write_text(variables.read_text(encoding="utf-8-sig"))

    operating = section(PAGE, "Operate the ledger")
    pausing, resuming, requeueing, replaying = re.findall(r"```console.*?```", operating, re.DOTALL)
    do(pausing)
    wait_for_rows(terminals, "billing", f"{messages} status = 'published'", 2)
    wait_for_rows(terminals, "ledger", f"{DELIVERIES} status = 'pending'", 1)
    terminals.stop("relay", "worker")
    search = SEARCH.format(*re.findall(r"outbox messages for `(.+?)`", operating))
    found = terminals.reader.run(["python", "ledger/manage.py", "shell", "-v", "0", "-c", search])
    assert found.split()[-1] == "1", found

    rotating = section(PAGE, "Rotate the key while events wait")
    generate, migrate, export, reencrypt, status = re.findall(r"`(python .+?)`", rotating)
    key = run(f"{generate} 2>/dev/null").strip()
    edit_variable(terminals, "billing", "OUTBOX_KEYRING", lambda old: f"{old},{key}")
    run(migrate)
    exported = run(export).strip()
    edit_variable(terminals, "ledger", "INVOICE_KEYS", lambda old: f"{old},{exported}")
    terminals.start("worker", f"{WORKER} -c 1")
    edit_variable(terminals, "billing", "OUTBOX_KEYRING", swap_states)
    terminals.start("billing", f"{BILLING_WORKER} -c 1")  # It runs a relay too.
    run(ISSUE.replace("A-1", "A-3").replace("123-45-6789", "333-33-3333"))
    run(reencrypt)
    wait_for_rows(terminals, "ledger", f"{DELIVERIES} status = 'pending'", 2)
    keys = run(status)
    assert re.search(r"2 with the key '2026a' .*1 waiting or dead, 1 only for a replay", keys), keys
    do(resuming)
    wait_for_rows(terminals, "ledger", "ledger_entry", 3)
    numbers = "print(*sorted(entry.tax_number for entry in Entry.objects.all()))"
    booked = run(f'python ledger/manage.py shell -v 0 -c "{numbers}"')
    assert booked.split() == ["123-45-6789", "222-22-2222", "333-33-3333"]
    terminals.stop("worker")

    # In the wrong order, the ledger lacks the new key. It keeps the event until it has that key.
    edit_variable(
        terminals, "ledger", "INVOICE_KEYS", lambda both: both.replace(f",{exported}", "")
    )
    terminals.append("ledger/ledger/settings.py", 'OUTBOX["CONSUMERS"] = {"MAX_ATTEMPTS": 2}\n')
    terminals.start("worker", f"{WORKER} -c 1")
    run(ISSUE.replace("A-1", "A-4"))
    wait_for_rows(terminals, "ledger", f"{DELIVERIES} status = 'dead'", 1)
    terminals.stop("worker")
    edit_variable(terminals, "ledger", "INVOICE_KEYS", lambda old: exported)
    do(requeueing)
    terminals.start("worker", f"{WORKER} -c 1")
    wait_for_rows(terminals, "ledger", "ledger_entry", 4)

    do(replaying)
    wait_for_rows(terminals, "ledger", f"{DELIVERIES} status <> 'done'", 0)
    wait_for_rows(terminals, "ledger", "ledger_entry", 4)

    terminals.stop("worker", "billing")
    rabbitmq.disconnect()  # The connection has been idle.
    rabbitmq.channel.queue_delete("audit")
    rabbitmq.channel.queue_declare("audit", exclusive=True)
    do(section(PAGE, "Add a second receiver"))
    assert (rabbitmq.count("audit"), rabbitmq.count("invoices")) == (4, 0)

    (terminals.directory / "billing/billing/tasks.py").write_text(LOCAL_TASK)
    assert "E217" in run(f"timeout 120 {BILLING_WORKER} -c 1 2>&1; test $? = 1")

    do(section(PAGE, "Send a reply"))
    terminals.start("worker", f"{WORKER} -c 1")
    terminals.start("billing", f"{BILLING_WORKER} -c 1")
    run(ISSUE.replace("A-1", "A-5"))
    wait_for_rows(terminals, "billing", "billing_invoice WHERE is_booked AND number = 'A-5'", 1)
    replies = f"SELECT message_id, causation_id FROM {messages} topic = 'entry.booked'"
    [(reply, cause)] = query(terminals, "ledger", replies)
    assert UUID(reply) == uuid5(UUID(cause), "entry.booked")
