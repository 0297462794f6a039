"""The projects of the previous release's manual are upgraded while work is waiting in every state."""

import re
import sqlite3
import subprocess
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass

import pytest

from tests.docs.celery_project import Terminals
from tests.docs.celery_project_page import INSTALLATION, delete_queues, project  # noqa: F401
from tests.support.children import python_path
from tests.support.previous_release import RELEASE, ROOT, commands, shared_release

pytestmark = [pytest.mark.thorough, pytest.mark.full, pytest.mark.timeout(900)]

#: The state in which the upgrade finds each invoice's event, in the order of the invoices' ids.
STATES = [
    *("handled", "dead", "discarded", "retrying", "paused", "running"),
    *("sent", "claimed", "discarded unsent", "pending", "delayed", "enqueued afterwards"),
]
ID = {state: pk for pk, state in enumerate(STATES, 1)}
#: Until the file ``repaired`` exists, some bookings fail after they have written their entry.
FAULTS = f"""
import pathlib, time
from django.db.backends.signals import connection_created
from django_outbox.exceptions import RejectMessage, RetryMessage

def fail(execute, sql, params, many, context):
    result = execute(sql, params, many, context)
    is_booking = sql.startswith('INSERT INTO "ledger_entry"') and "bank" not in params
    if is_booking and not pathlib.Path(DIRECTORY, "repaired").exists():
        [pk] = {{int(each[-6:]) for each in map(str, params) if each[4:7] == "-00" and each[-6:].isdigit()}} or [0]
        if pk in ({ID["dead"]}, {ID["discarded"]}):
            raise RejectMessage("on purpose")
        if pk == {ID["retrying"]}:
            raise RetryMessage(60)
        if pk == {ID["running"]}:
            pathlib.Path(DIRECTORY, "running").touch()
            time.sleep(600)
    return result

def watch(connection, **kwargs):
    if fail not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, fail)

connection_created.connect(watch)
"""
#: Each project's ``steps.py`` defines ``issue(pk)``, ``pay(pk)`` and the module ``issuing``.
STEPS = """
from functools import partial
from django.db import transaction
from django_outbox import enqueue

def pay(pk):
    with transaction.atomic():
        enqueue("invoice.paid", {"number": f"2026-{pk:06}-paid"}, aggregate=Invoice.objects.get(pk=pk))

def issue_later(pk):
    issuing.enqueue = partial(enqueue, delay=60)
    issue(pk)

def abandon_claim():
    from datetime import timedelta
    from django_outbox.databases import database_for
    from django_outbox.messages.batches import Limits
    assert database_for("default").claim(Limits(rows=1, bytes=1 << 20, lease=timedelta(seconds=20)), "killed:1")
"""
README_STEPS = """
from billing import services as issuing
from billing.models import Invoice

def issue(pk):
    issuing.issue_invoice(Invoice.objects.create(number=f"2026-{pk:06}"))
"""
TUTORIAL_STEPS = """
from billing import models as issuing
from billing.models import Invoice

def issue(pk):
    Invoice.issue(f"2026-{pk:06}", "123-45-6789")
"""
EXAMPLE_STEPS = """
from example_project.billing import services as issuing
from example_project.billing.samples import draft
from example_project.billing.services import record_payment as pay

def issue(pk):
    issuing.issue_invoice(draft().pk)
"""
INVOICE = """
class Invoice(models.Model):
    number = models.CharField(max_length=20)
    state = models.CharField(max_length=10)
"""
ENTRY = """
class Entry(models.Model):
    number = models.CharField(max_length=20)
"""
DURABLE_TASK = """
@shared_task
def note(number):
    Entry.objects.create(number=number)
"""
ENTRIES = "SELECT number FROM ledger_entry WHERE number LIKE '2%' ORDER BY id"
EXAMPLE_ENTRIES = """
SELECT reference || CASE account WHEN 'bank' THEN '-paid' ELSE '' END FROM ledger_entry
WHERE account <> 'receivable' ORDER BY id
"""


@dataclass
class Service:
    manage: str
    process: str
    query: Callable[[str], list]

    def count(self, rows):
        return self.query(f"SELECT count(*) FROM django_outbox_{rows}")[0]


class Upgrade:
    """A sender of invoices and their receiver, which may be one project."""

    def __init__(self, terminals, sender, receiver, consumer, entries=ENTRIES):
        self.terminals, self.sender, self.receiver = terminals, sender, receiver
        self.consumer, self.entries = consumer, entries
        self.services = {"receiver": receiver}
        if sender is not receiver:
            self.services["sender"] = sender

    def manage(self, service, command):
        return self.terminals.run(f"{service.manage} {command}")

    def send(self, *steps):
        """Run steps such as ``issue dead``, in the sender."""
        calls = (step.split(" ", 1) for step in steps)
        code = "; ".join(f"{name}({ID[state[0]] if state else ''})" for name, *state in calls)
        self.manage(self.sender, f"shell -v 0 -c 'from steps import *; {code}'")

    def effects(self):
        """Return the states of the invoices that were booked or paid, in that order."""
        numbers = self.receiver.query(self.entries)
        return [STATES[int(each[5:11]) - 1] + each[11:] for each in numbers]

    def start(self, release):
        for name, service in self.services.items():
            self.terminals.start(f"{release} {name}", service.process)

    def wait_for(self, service, rows, number):
        self.terminals.wait_until(lambda: service.count(rows) == number, f"{number} {rows}")

    def leave_work_waiting(self):
        terminals, sender, receiver = self.terminals, self.sender, self.receiver
        self.start("old")
        self.send(*(f"issue {state}" for state in STATES[:5]), "pay retrying")
        self.wait_for(receiver, "delivery WHERE status = 'dead'", 2)
        terminals.wait_until(lambda: {"handled", "paused"} <= set(self.effects()), "two are booked")
        self.wait_for(receiver, "delivery WHERE status = 'pending' AND last_error <> ''", 1)
        discard = f"--aggregate billing.invoice:{ID['discarded']} --reason test"
        self.manage(receiver, f"outbox_dead_letters --discard {discard}")
        self.manage(sender, "outbox_pause --topic invoice.paid --reason test && sleep 3")
        self.send("pay paused")
        self.wait_for(sender, "outboxmessage WHERE available_at > '9000-01-01'", 1)

        self.send("issue running")
        terminals.wait_until((terminals.directory / "running").exists, "the handler hangs")
        terminals.kill("old receiver")
        self.manage(receiver, f"outbox_pause --consumer {self.consumer} --reason test")
        self.send("issue sent")
        if sender is receiver:
            self.manage(sender, "outbox_relay --once")
        else:
            self.wait_for(sender, "outboxmessage WHERE status = 'pending'", 1)
            terminals.stop("old sender")
        self.send("issue claimed", "abandon_claim", "issue discarded unsent", "issue pending")
        discard = f"--aggregate billing.invoice:{ID['discarded unsent']} --reason test"
        self.manage(sender, f"outbox_discard --status pending {discard}")
        self.send("issue_later delayed", "pay dead")
        assert receiver.count("delivery WHERE is_running") == 1
        (terminals.directory / "repaired").touch()

    def upgrade(self, release):
        """Follow the page, and return what its commands have printed in the receiver and the sender."""
        use(self.terminals, ROOT)
        steps = [step.removeprefix("$ ") for step in commands("Upgrade")]
        printed = [
            "".join(self.manage(service, step) for step in steps)
            for service in self.services.values()
        ]
        assert "of their aggregates, and there are 1." in printed[0]
        assert "enqueue() now refuses" not in "".join(printed)
        use(self.terminals, release)
        self.send("issue enqueued afterwards")
        self.restart_old_processes()
        use(self.terminals, ROOT)
        self.start("new")
        return printed

    def restart_old_processes(self):
        """Let a supervisor start the old code again, which must leave all work as it is."""

        def work():
            tables = ("outboxmessage", "delivery")
            rows = "SELECT status || attempts || available_at FROM django_outbox_{} ORDER BY id"
            return [each.query(rows.format(it)) for each in self.services.values() for it in tables]

        before = work()
        for name, service in self.services.items():
            self.terminals.start(f"late {name}", service.process)
            log = self.terminals.directory / f"late {name}.log"
            Terminals(self.terminals.directory, {}).wait_until(
                lambda log=log: re.search("migrate|column", log.read_text()), f"the {name} fails"
            )
            self.terminals.run("sleep 8")  # Longer than a tick.
            self.terminals.kill(f"late {name}")
        assert work() == before

    def finish(self, *, payments_wait=True):
        """End the pauses and requeue the dead letter, and check that each effect happens once.

        A payment waits for its invoice's booking if one consumer handles both.
        """
        sender, receiver = self.sender, self.receiver

        def wait_for(expected):
            self.terminals.wait_until(lambda: expected <= set(self.effects()), f"{expected} ran")
            assert Counter(self.effects()) == Counter(expected)

        self.wait_for(
            receiver,
            f"outboxmessage WHERE aggregate_id = '{ID['enqueued afterwards']}' AND status = 'published'",
            1,
        )
        wait_for({"handled", "paused"} if payments_wait else {"handled", "paused", "retrying-paid"})
        self.manage(receiver, f"outbox_resume --consumer {self.consumer}")
        expected = set(STATES) - {"dead", "discarded", "discarded unsent"}
        self.terminals.wait_until(lambda: expected <= set(self.effects()), "the others are booked")
        assert not {"paused-paid", "dead", "dead-paid"} & set(self.effects())
        self.manage(sender, "outbox_resume --topic invoice.paid")
        expected |= {"paused-paid", "retrying-paid"}
        self.terminals.wait_until(
            lambda: expected <= set(self.effects()), "the payments are booked"
        )
        assert not (payments_wait and "dead-paid" in self.effects())
        self.manage(receiver, "outbox_dead_letters --requeue --all")
        expected |= {"dead", "dead-paid"}
        wait_for(expected)
        for service in self.services.values():
            self.wait_for(service, "outboxmessage WHERE status IN ('pending', 'dead')", 0)
            self.wait_for(service, "delivery WHERE status NOT IN ('done', 'discarded')", 0)
        wait_for(expected)
        return self.effects()


def use(terminals, package):
    terminals.reader.env["PYTHONPATH"] = python_path(terminals.directory, package)
    shown = terminals.run("python -c 'import django_outbox; print(django_outbox.__file__)'")
    assert shown.startswith(str(package))


def released(path):
    return subprocess.check_output(["git", "show", f"{RELEASE}:{path}"], cwd=ROOT, text=True)


def add_steps_and_faults(terminals, steps, models):
    terminals.append("steps.py", STEPS + steps)
    terminals.append(models, f"\nDIRECTORY = {str(terminals.directory)!r}\n{FAULTS}")


def sqlite(path):
    def query(sql):
        with closing(sqlite3.connect(path, timeout=30)) as database:
            return [row[0] for row in database.execute(sql)]

    return query


def assert_in_order(effects, *states):
    for state in states:
        assert effects.index(state) < effects.index(f"{state}-paid")


@pytest.fixture
def release(tmp_path_factory):
    return shared_release(tmp_path_factory, RELEASE)


@pytest.fixture
def terminals(tmp_path, rabbitmq, release, monkeypatch):
    for variable in ("OUTBOX_KEYRING", "OUTBOX_INDEX_KEYRING"):
        monkeypatch.delenv(variable, raising=False)
    delete_queues(rabbitmq)
    urls = {"CELERY_BROKER_URL": rabbitmq.url, "OUTBOX_CELERY_URL": rabbitmq.url}
    with closing(Terminals(tmp_path, urls)) as terminals:
        use(terminals, release)
        yield terminals
    delete_queues(rabbitmq)


@pytest.mark.parametrize("project", ["redis"], indirect=True)
def test_the_project_of_the_readme(project, release):  # noqa: F811
    use(project, release)
    for app, models in (("billing", INVOICE), ("ledger", ENTRY)):
        project.run(f"python manage.py startapp {app}")
        project.append(f"{app}/models.py", models)
    project.append("shop/settings.py", 'INSTALLED_APPS += ["billing", "ledger"]\n')
    project.run("python manage.py makemigrations billing ledger")
    story = (
        released("README.md").partition("\n## Set it up")[2].partition("\n## Send events to an")[0]
    )
    story = re.sub(r"```python\n# (.*)\n", r"```{code-block} python\n:caption: \1\n\n", story)
    project.reader.do(story.replace("$ celery -A shop worker\n", ""))
    project.append("ledger/tasks.py", DURABLE_TASK)
    add_steps_and_faults(project, README_STEPS, "ledger/models.py")
    shop = Service("python manage.py", "celery -A shop worker", project.query)
    upgrade = Upgrade(project, shop, shop, "ledger.book_invoice")

    upgrade.leave_work_waiting()
    project.python(
        "from ledger.tasks import note; note.delay('now'); note.apply_async(['later'], countdown=60);"
        " note.delay('revoked').revoke()"
    )
    upgrade.upgrade(release)

    assert_in_order(upgrade.finish(), "retrying", "dead")
    calls = project.query("SELECT number FROM ledger_entry WHERE number NOT LIKE '2%'")
    assert sorted(calls) == ["later", "now"]
    assert project.python("print(Customer.objects.get(tax_id='123456789').pk)") == "1\n"


def test_the_two_services_of_the_tutorial(terminals, release):
    page = released("docs/two-services.md").replace(INSTALLATION, "")
    building = page.partition("## Run both services")[0]
    encrypting = page.partition("## Encrypt a personal field")[2].partition("Start the workers")[0]
    replying = page.partition("## Send a reply")[2].partition("\n## ")[0]
    terminals.reader.do(building + encrypting + replying)
    add_steps_and_faults(terminals, TUTORIAL_STEPS, "ledger/ledger/models.py")
    billing, ledger = (
        Service(
            f"python {name}/manage.py",
            f"celery --workdir {name} -A {name} worker -n {name}@%h -c 2",
            sqlite(terminals.directory / name / "db.sqlite3"),
        )
        for name in ("billing", "ledger")
    )
    upgrade = Upgrade(terminals, billing, ledger, "ledger.book_invoice")

    upgrade.leave_work_waiting()
    upgrade.upgrade(release)

    effects = upgrade.finish()
    assert_in_order(effects, "retrying", "dead")
    upgrade.wait_for(billing, "processedmessage", len(effects))  # One reply for each entry.
    unbooked = billing.query("SELECT id FROM billing_invoice WHERE NOT is_booked")
    assert unbooked == [ID["discarded"], ID["discarded unsent"]]


def test_the_example_project(terminals, release, rabbitmq):
    terminals.run(f"git -C {ROOT} archive {RELEASE} example_project manage.py | tar -x")
    guide = released("example_project/README.md").partition("## Set up two services")[2]
    terminals.reader.do(guide.partition("## Run them")[0])
    add_steps_and_faults(terminals, EXAMPLE_STEPS, "example_project/ledger/models.py")
    billing, ledger = (
        Service(
            f"SERVICE={name} python manage.py",
            f"env SERVICE={name} {process}",
            sqlite(terminals.directory / f"{name}.sqlite3"),
        )
        for name, process in (
            ("billing", "python manage.py outbox_relay"),
            ("ledger", "celery -A example_project worker -n ledger@%h -c 2 -l info"),
        )
    )
    upgrade = Upgrade(terminals, billing, ledger, "ledger.invoices", EXAMPLE_ENTRIES)

    upgrade.leave_work_waiting()
    _, in_billing = upgrade.upgrade(release)

    assert "some stored values have letters" in in_billing
    upgrade.finish(payments_wait=False)
    # Each payment calls a durable task.
    logs = terminals.log("old receiver") + terminals.log("new receiver")
    assert logs.count("has a balance of") == 3
