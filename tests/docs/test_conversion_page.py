"""docs/howto/encrypt-a-column.md takes a table to ciphertext and back, with two deployments up."""

import json
import re
import subprocess
import sys
from contextlib import ExitStack
from itertools import count, permutations
from pathlib import Path

import pytest

from tests.support import forks
from tests.support.databases import EVERY_DATABASE
from tests.support.small_project import SETTINGS, small_project

PAGE = (Path(__file__).parents[2] / "docs/howto/encrypt-a-column.md").read_text("utf-8")

#: A process of the site. Each line of its input calls one of its functions.
SITE = """
import importlib, io, json, sys
import django
django.setup()
from django.core.management import call_command
from django.db import IntegrityError, connection
from crm.models import Customer

def manage(line):
    importlib.invalidate_caches()
    out = io.StringIO()
    call_command(*line.split(), skip_checks=False, stdout=out, stderr=out)
    return out.getvalue()

def create(email):
    try:
        return bool(Customer.objects.create(email=email))
    except IntegrityError:
        return False

def append(email, text):
    customer = Customer.objects.get(email__iexact=email.lower())
    customer.note += text
    customer.save()

def read():
    return sorted(Customer.objects.values_list("email", "note"))

def forms():
    with connection.cursor() as cursor:
        cursor.execute("SELECT email, note FROM crm_customer")
        return sorted({"ob1." in text for row in cursor.fetchall() for text in row})

for line in sys.stdin:
    name, *arguments = json.loads(line)
    print(json.dumps(globals()[name](*arguments)), flush=True)
"""


def example(title):
    return re.search(rf"```python\n# {title}\n(.*?)```", PAGE, re.DOTALL)[1]


def command(name):
    return re.search(rf"`manage.py ({name} crm.customer)`", PAGE)[1] + " --batch-size 1"


class Deployment:
    def __init__(self, stack, project, models, setting=""):
        project.write("crm/models.py", models)
        project.write("settings.py", SETTINGS + setting)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.process = stack.enter_context(
            forks.Popen(
                [sys.executable, "-c", SITE], cwd=project.directory, env=project.env, **pipes
            )
        )
        self("manage", "showmigrations crm")  # The process has now read its files.

    def send(self, *call):
        print(json.dumps(call), file=self.process.stdin, flush=True)

    def receive(self):
        return json.loads(self.process.stdout.readline())

    def __call__(self, *call):
        self.send(*call)
        return self.receive()

    def migrate(self):
        self("manage", "makemigrations crm")
        assert "W007" not in self("manage", "migrate")


@pytest.mark.thorough
@pytest.mark.parametrize("vendor", EVERY_DATABASE)
def test_no_value_is_lost_misread_or_duplicated_in_either_direction(
    vendor, tmp_path, django_db_blocker
):
    notes, numbers = {}, count()

    def serve(*deployments):
        for one, other in permutations(deployments):
            for _ in range(2):
                email = f"Noor{next(numbers)}@example.com"
                assert one("create", email)
                notes[email] = ""
            for email in list(notes)[::2]:  # The other rows are left to the commands.
                assert not other("create", email)
                line = f"Çağrı {next(numbers)}\n"  # noqa: RUF001  # Turkish
                other("append", email, line)
                notes[email] += line
            assert one("read") == other("read") == sorted(map(list, notes.items()))

    def run_under_traffic(deployment, name, site):
        deployment.send("manage", command(name))
        serve(site, site)
        assert deployment.receive().count(", 0 left") == 2

    with django_db_blocker.unblock(), ExitStack() as stack:
        project = stack.enter_context(small_project(tmp_path, vendor, "crm"))
        converting = example("crm/models.py, during the conversion")

        def deploy(step):
            return Deployment(stack, project, converting, example(f"settings.py, step {step}"))

        plain = Deployment(stack, project, example("crm/models.py, in plaintext"))
        plain.migrate()
        serve(plain, plain)

        first = deploy(1)
        first.migrate()
        serve(plain, first)
        assert first("forms") == [False]
        second = deploy(2)
        serve(first, second)
        assert second("forms") == [False, True]
        run_under_traffic(deploy(2), "outbox_reencrypt", second)
        done = Deployment(stack, project, converting.replace("(unique=True)", "()"))
        done.migrate()
        serve(second, done)
        assert done("forms") == [True]

        second.migrate()
        serve(done, second)
        serve(second, first)
        run_under_traffic(deploy(1), "outbox_decrypt", first)
        serve(first, plain)
        plain.migrate()
        serve(plain, plain)
        plain("manage", "migrate crm 0001")
        serve(plain, plain)
        assert plain("forms") == [False]


@pytest.mark.full
@pytest.mark.slow
def test_history_table_is_converted_with_its_model(tmp_path):
    def with_history(title, option=""):
        head = "from simple_history.models import HistoricalRecords\n"
        return f"{head}{example(title)}    history = HistoricalRecords({option})\n"

    option = re.search(r"`HistoricalRecords\((.+?)\)`", PAGE)[1]
    names = ["customer", "historicalcustomer"]
    columns = [f"crm.{model}.{field}" for model in names for field in ["email", "note"]]
    customers = "from crm.models import Customer\n"
    migrate = ["$ makemigrations crm", "$ migrate -v0"]
    apps = ["django.contrib.contenttypes", "django.contrib.auth", "crm"]
    with small_project(tmp_path, "sqlite", *apps) as project:
        project.write("crm/models.py", with_history("crm/models.py, in plaintext"))
        project.run(*migrate, customers + "Customer.objects.create(email='ada@example.com')")

        project.write("settings.py", f"{SETTINGS}OUTBOX_ENCRYPTION['ALLOW_PLAINTEXT'] = {columns}")
        converting = "crm/models.py, during the conversion"
        project.write("crm/models.py", with_history(converting))
        assert option in project.run("$ check", fails=True)

        project.write("crm/models.py", with_history(converting, option))
        read = customers + "assert Customer.history.get().email == 'ada@example.com'"
        output = project.run(*migrate, "$ outbox_reencrypt crm", read)
        assert "crm.historicalcustomer.email (default): 1 re-encrypted, 0 left" in output
