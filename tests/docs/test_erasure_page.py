"""The examples of docs/howto/erase-a-person.md run in a new project, with and without tenants."""

import re
from importlib.util import find_spec

import pytest

from tests.docs.erasure_page import (
    CREATE,
    EXAMPLES,
    PAGE,
    UID,
    write_examples,
    write_examples_with_the_receiver,
)
from tests.support import services
from tests.support.databases import on_databases, on_postgresql
from tests.support.small_project import small_project

COMMANDS = [f"$ {line}" for line in re.findall(r"^python manage.py (.+)$", PAGE, re.MULTILINE)]
READER = """
from django_outbox.consumers import consumer

@consumer("customer.registered", name="crm.reader")
def read(message):
    print("the handler got", repr(message.payload["email"]))
"""
IN_TWO_TENANTS = f"""
from django.core.management import call_command
from crm.models import Customer
from customers.models import Client
from django_outbox.tenants import DjangoTenants

tenant = DjangoTenants().activate
for name in ("acme", "beta"):
    Client.objects.create(schema_name=name)
    with tenant(name):
        exec({CREATE!r})
        exec({EXAMPLES["In a view, a task or the shell"]!r})
call_command("outbox_erase", "customer:{UID}", "--noinput", "--tenant", "acme")
for name in ("acme", "beta"):
    with tenant(name):
        print(name, repr(Customer.objects.get(uid="{UID}").email))
"""


@pytest.mark.slow
def test_the_examples_run(tmp_path):
    with small_project(tmp_path, "sqlite", "django_outbox", "crm") as project:
        write_examples_with_the_receiver(project, ERASURE_TOPIC="privacy.subject_erased")
        project.write("crm/consumers.py", READER)
        printed = project.run(
            "$ makemigrations crm",
            "$ migrate",
            EXAMPLES["In a view, a task or the shell"],
            CREATE,
            f"$ outbox_export customer:{UID}",
            *COMMANDS,
            "$ outbox_consume --relay --once --consumers crm.reader,privacy.erase",
            "$ outbox_reencrypt",
            "$ outbox_keys status",
            "from django_outbox.models import *; assert ProcessedMessage.objects.count() == 3",
        )
    assert re.search(rf"^customer:{UID}.* s1$", printed, re.MULTILINE)  # From outbox_keys status.
    assert "the handler got <erased>" in printed
    assert printed.count("bob@example.com") == 1
    assert len(list(tmp_path.glob("journal/erasures/*.json"))) == 2


@pytest.mark.full
@pytest.mark.thorough
@pytest.mark.parametrize("keys_are_shared", [False, pytest.param(True, marks=pytest.mark.deep)])
def test_the_examples_run_with_a_schema_for_each_tenant(tmp_path, database, keys_are_shared):
    services.require(services.POSTGRESQL_URL, "PostgreSQL")
    if not find_spec("django_tenants"):
        services.do_without("django-tenants is not installed")
    ours = ["django_outbox", "django_outbox.encryption"]
    tenancy = f"""
DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", "customers", *{ours}]
TENANT_APPS = ["crm", *{[] if keys_are_shared else ours}]
INSTALLED_APPS = [*SHARED_APPS, "crm"]
TENANT_MODEL, TENANT_DOMAIN_MODEL = "customers.Client", "customers.Domain"
OUTBOX_TENANTS = "django_outbox.tenants.DjangoTenants"
"""
    with small_project(tmp_path, "postgresql") as project:
        write_examples(project, tenancy)
        project.write(
            "customers/models.py",
            "from django_tenants.models import DomainMixin, TenantMixin\n"
            "class Client(TenantMixin): pass\nclass Domain(DomainMixin): pass\n",
        )
        printed = project.run(
            "$ makemigrations crm customers",
            "$ migrate",
            IN_TWO_TENANTS,
            "$ outbox_erase --again",
            "$ outbox_reencrypt",
            "$ outbox_keys status",
            "$ check --database default",
        )
    assert "acme <erased>\nbeta 'bob@example.com'" in printed
    assert len(list(tmp_path.glob("journal/erasures/tenant-acme/*.json"))) == 2


on_each_database = on_databases(
    "postgresql", *(pytest.param(each, marks=pytest.mark.deep) for each in ("mysql", "sqlite"))
)
THREE_CUSTOMERS = """
from crm.models import *
for name in ("ada", "bob", "cem"):
    customer = Customer.objects.create(email=f"{name}@example.com")
    Order.objects.create(customer=customer, address=name, total=1)
"""
MERGE_AND_ERASE = """
from crm.models import *
from django_outbox.encryption import is_erased
ada, bob, cem = Customer.objects.order_by("pk")
addresses = Order.objects.order_by("pk").values_list("address", flat=True)
merge(ada, bob)
assert list(addresses.filter(customer=bob)) == ["ada", "bob"]
erase(("customer", bob.uid))
assert list(addresses) == ["", "", "cem"]
assert [is_erased(("customer", each.uid)) for each in (ada, bob, cem)] == [True, True, False]
print("left:", [each.email for each in Customer.objects.order_by("pk")])
"""


@pytest.mark.thorough
@on_each_database
def test_existing_customers_get_a_uuid_and_two_of_them_are_merged(tmp_path, database):
    models, migration = EXAMPLES["crm/models.py"], "crm/migrations/0002_uid.py"
    before = re.sub(r'subject=\(.*?\)|    uid = .*\n|to_field="uid"', "", models)
    with small_project(tmp_path, database.connection.vendor, "crm") as project:
        write_examples(project)
        project.write("crm/models.py", before)
        project.run("$ makemigrations crm", "$ migrate", THREE_CUSTOMERS)
        project.write(migration, EXAMPLES[migration])
        project.write("crm/models.py", models + EXAMPLES["crm/models.py, continued"])
        printed = project.run(
            "$ makemigrations crm --noinput",
            "$ migrate",
            "$ check --fail-level WARNING --tag models",
            "$ outbox_reencrypt",
            MERGE_AND_ERASE,
        )
    assert "left: [<erased>, 'cem@example.com']" in printed


MANY_CUSTOMERS = """
from django.db import connection
from crm.models import *
customers = Customer.objects.bulk_create(Customer(email="x" * (n % 60) + f"{n}@example.com") for n in range(1000))
Order.objects.bulk_create(Order(customer=each, total=1) for each in customers)
Order.objects.filter(customer__in=customers[::10]).delete()
Customer.objects.filter(order=None).delete()  # Like every table in use, it now has free space.
connection.cursor().execute("VACUUM ANALYZE")
"""
COUNT_SCANS = """
from django.core.management import call_command
from django.db import connection, transaction
with transaction.atomic(), connection.cursor() as cursor:
    call_command("migrate", skip_checks=True)
    cursor.execute("SELECT seq_scan FROM pg_stat_xact_user_tables WHERE relname = 'crm_customer'")
    print(*cursor.fetchone())
"""


@pytest.mark.full
@pytest.mark.thorough
@on_postgresql
def test_adding_the_uuid_does_not_scan_the_customers_for_each_order(tmp_path, database):
    migration = "crm/migrations/0002_uid.py"
    before = re.sub(r'subject=\(.*?\)|    uid = .*\n|to_field="uid"', "", EXAMPLES["crm/models.py"])
    with small_project(tmp_path, "postgresql", "crm") as project:
        write_examples(project)
        project.write("crm/models.py", before)
        project.run("$ makemigrations crm", "$ migrate", MANY_CUSTOMERS)
        project.write(migration, EXAMPLES[migration])
        assert int(project.run(COUNT_SCANS).split()[-1]) < 50


DELETE_CEM = """
from crm.models import *
Order.objects.filter(customer=customer).delete()
customer.delete()
"""
ERASE_HISTORY = """
from crm.models import *
from django_outbox.encryption import erase
for each in Customer.history.exclude(id=2):
    erase(("customer", each.uid))
print("left:", list(Order.history.order_by("id").values_list("address", flat=True)))
"""


@pytest.mark.full
@pytest.mark.thorough
@on_each_database
def test_the_history_of_deleted_customers_gets_a_uuid_too(tmp_path, database):
    migration = "crm/migrations/0002_uid.py"
    models = "from simple_history.models import HistoricalRecords\n" + EXAMPLES[
        "crm/models.py"
    ].replace("(models.Model):\n", "(models.Model):\n    history = HistoricalRecords()\n")
    before = re.sub(r'subject=\(.*?\)|    uid = .*\n|to_field="uid"', "", models)
    apps = (
        '\nINSTALLED_APPS = [*INSTALLED_APPS, "django.contrib.auth", "django.contrib.contenttypes"]'
    )
    with small_project(tmp_path, database.connection.vendor, "crm") as project:
        write_examples(project, apps)
        project.write("crm/models.py", before)
        project.run("$ makemigrations crm", "$ migrate", THREE_CUSTOMERS + DELETE_CEM)
        project.write(migration, EXAMPLES[migration] + EXAMPLES[f"{migration}, continued"])
        project.write("crm/models.py", models)
        printed = project.run(
            "$ makemigrations crm --noinput", "$ migrate", "$ outbox_reencrypt", ERASE_HISTORY
        )
    assert "left: [<erased>, 'bob', <erased>, <erased>]" in printed


ERASE_DURING_A_MERGE = """
import time
from concurrent.futures import ThreadPoolExecutor
from django.db import connection
from crm.models import *
from django_outbox.encryption import is_erased
ada, bob, cem = Customer.objects.order_by("pk")

def erase_bob():
    try:
        erase(("customer", bob.uid))
    finally:
        connection.close()

def somebody_waits():
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"
        )
        return cursor.fetchone()

with ThreadPoolExecutor() as pool, transaction.atomic():
    merge(ada, bob)
    erasure = pool.submit(erase_bob)
    while not (erasure.done() or somebody_waits()):
        time.sleep(0.05)
erasure.result()
print("erased:", [is_erased(("customer", each.uid)) for each in (ada, bob, cem)])
"""


@pytest.mark.full
@pytest.mark.thorough
@on_postgresql
def test_an_erasure_during_a_merge_reaches_the_duplicate(tmp_path, database):
    with small_project(tmp_path, "postgresql", "crm") as project:
        write_examples(project)
        models = EXAMPLES["crm/models.py"] + EXAMPLES["crm/models.py, continued"]
        project.write("crm/models.py", models)
        printed = project.run(
            "$ makemigrations crm", "$ migrate", THREE_CUSTOMERS, ERASE_DURING_A_MERGE
        )
    assert "erased: [True, True, False]" in printed


@pytest.mark.thorough
@on_each_database
def test_a_subject_is_added_to_existing_data(tmp_path, database):
    models = EXAMPLES["crm/models.py"]
    flag = '    is_gift = EncryptedBooleanField(default=True, subject=("customer", "customer"))\n'
    with small_project(tmp_path, database.connection.vendor, "crm") as project:
        write_examples(project)
        project.write("crm/models.py", re.sub(r"subject=\(.*?\)", "", models))
        order = "from crm.models import *; Order.objects.create(customer=Customer.objects.get(), total=1)"
        project.run("$ makemigrations crm", "$ migrate", CREATE, order)
        imported = "from django_outbox.encryption import EncryptedBooleanField\n"
        project.write("crm/models.py", imported + models + flag)
        show = "from crm.models import *; print(Order.objects.values_list('customer__email', 'is_gift').get())"
        printed = project.run(
            "$ makemigrations crm",
            "$ migrate",
            "$ outbox_reencrypt",
            "$ outbox_keys status",
            show,
            f"$ outbox_erase customer:{UID} --noinput",
            show,
        )
    assert printed.count(" 1 with persons' keys") == 3
    assert printed.index("('bob@example.com', True)") < printed.index("(<erased>, <erased>)")
