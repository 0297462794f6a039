"""The page about two services, followed on RabbitMQ."""

import re
import sqlite3
from contextlib import closing

import pytest

from tests.docs.celery_project import Terminals
from tests.docs.celery_project_page import INSTALLATION, delete_queues
from tests.support.pages import DOCS, opening, section

pytestmark = pytest.mark.timeout(600)

PAGE = "two-services.md"
DELIVERIES = "django_outbox_delivery WHERE"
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
WORKER, BILLING_WORKER, FIRST_ISSUE = commands(RUNNING)
BILLING = opening(PAGE) + section(PAGE, "Billing sends the event")
LEDGER = section(PAGE, "The ledger handles it")
KEYS, ENCRYPTING = section(PAGE, "Encrypt a personal field").split("Start the workers again")
ISSUING, DECRYPTED = ENCRYPTING.split("A moment later")
[ISSUE] = commands(ISSUING)
MESSAGES = "django_outbox_outboxmessage WHERE"


@pytest.fixture
def terminals(tmp_path, rabbitmq, monkeypatch):
    for variable in ("OUTBOX_KEYRING", "OUTBOX_INDEX_KEYRING"):
        monkeypatch.delenv(variable, raising=False)
    delete_queues(rabbitmq)  # Other pages use the same names.
    # Celery prefers this variable to the setting.
    with closing(Terminals(tmp_path, {"CELERY_BROKER_URL": rabbitmq.url})) as terminals:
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


def test_the_first_booking_takes_at_most_eleven_commands_and_no_key():
    text, _ = (DOCS / PAGE).read_text("utf-8").split("\n## Encrypt a personal field\n")
    assert text.endswith(BOOKED)
    assert len(commands(text)) <= 11
    assert [line for line in commands(text) if re.search("[;&|]", line)] == []
    code = "".join(re.findall(r"```.*?```", text, re.DOTALL))
    assert re.findall("encrypt|key", code, re.IGNORECASE) == []


@pytest.mark.full
@pytest.mark.thorough
def test_an_invoice_that_is_issued_before_the_ledger_exists_is_booked(terminals):
    terminals.reader.do(BILLING.replace(INSTALLATION, ""))
    terminals.run(FIRST_ISSUE)
    terminals.start("billing", f"{BILLING_WORKER} -c 1")
    wait_for_rows(terminals, "billing", f"{MESSAGES} status = 'pending' AND last_error <> ''", 1)

    terminals.reader.do(LEDGER)
    terminals.start("worker", f"{WORKER} -c 1")
    wait_for_rows(terminals, "ledger", "ledger_entry", 1)
    terminals.reader.do(BOOKED)


@pytest.mark.thorough
def test_the_ledger_books_each_invoice_although_the_key_changes(terminals, rabbitmq):
    do, run = terminals.reader.do, terminals.run
    do(BILLING.replace(INSTALLATION, "") + LEDGER)
    terminals.start("worker", f"{WORKER} -c 1")
    terminals.start("billing", f"{BILLING_WORKER} -c 1")
    run(FIRST_ISSUE)
    wait_for_rows(terminals, "ledger", "ledger_entry", 1)
    do(BOOKED)
    terminals.stop("worker", "billing")

    do(KEYS)
    terminals.start("worker", f"{WORKER} -c 1")
    terminals.start("billing", f"{BILLING_WORKER} -c 1")
    do(ISSUING)
    wait_for_rows(terminals, "ledger", "ledger_entry", 2)
    do(DECRYPTED)
    for service in ("billing", "ledger"):
        for file in (terminals.directory / service).glob("db.sqlite3*"):
            assert b"123-45-6789" not in file.read_bytes()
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
    wait_for_rows(terminals, "billing", f"{MESSAGES} status = 'published'", 3)
    wait_for_rows(terminals, "ledger", f"{DELIVERIES} status = 'pending'", 1)
    terminals.stop("billing", "worker")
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
    terminals.start("billing", f"{BILLING_WORKER} -c 1")
    run(ISSUE.replace("A-2", "A-4").replace("123-45-6789", "333-33-3333"))
    run(reencrypt)
    wait_for_rows(terminals, "ledger", f"{DELIVERIES} status = 'pending'", 2)
    keys = run(status)
    assert re.search(r"2 with the key '2026a' .*1 waiting or dead, 1 only for a replay", keys), keys
    do(resuming)
    wait_for_rows(terminals, "ledger", "ledger_entry", 4)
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
    run(ISSUE.replace("A-2", "A-5"))
    wait_for_rows(terminals, "ledger", f"{DELIVERIES} status = 'dead'", 1)
    terminals.stop("worker")
    edit_variable(terminals, "ledger", "INVOICE_KEYS", lambda old: exported)
    do(requeueing)
    terminals.start("worker", f"{WORKER} -c 1")
    wait_for_rows(terminals, "ledger", "ledger_entry", 5)

    do(replaying)
    wait_for_rows(terminals, "ledger", f"{DELIVERIES} status <> 'done'", 0)
    wait_for_rows(terminals, "ledger", "ledger_entry", 5)

    terminals.stop("worker", "billing")
    rabbitmq.disconnect()  # The connection has been idle.
    rabbitmq.channel.queue_delete("audit")
    rabbitmq.channel.queue_declare("audit", exclusive=True)
    do(section(PAGE, "Add a second receiver"))
    assert (rabbitmq.count("audit"), rabbitmq.count("invoices")) == (5, 0)

    do(section(PAGE, "Send a reply"))
    terminals.start("worker", f"{WORKER} -c 1")
    terminals.start("billing", f"{BILLING_WORKER} -c 1")
    run(ISSUE.replace("A-2", "A-6"))
    wait_for_rows(terminals, "billing", "billing_invoice WHERE is_booked AND number = 'A-6'", 1)
    replies = f"SELECT message_id, aggregate_type FROM {MESSAGES} topic = 'entry.booked'"
    [(reply_id, _)] = query(terminals, "ledger", replies)
    assert query(terminals, "billing", replies) == [(reply_id, "billing.invoice")]
