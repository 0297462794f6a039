"""Three PostgreSQL databases with an outbox each, served by real processes."""

import json
from functools import partial
from uuid import uuid4

import pytest

from tests.sharded.project import Project, kill, migrated_server
from tests.support.database_servers import PostgreSQLServer
from tests.support.proxy import TcpProxy
from tests.support.redis_server import redis_server  # noqa: F401 - a fixture
from tests.support.threads import wait_until

ALIASES = ("default", "north", "south")
PLACE = """
for number in range({first}, {first} + 30):
    for alias in {aliases}:
        with transaction.atomic(using=alias):
            enqueue("order.placed", {{"number": number}}, using=alias)
            transaction.set_rollback(number % 3 == 0, using=alias)
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    PostgreSQLServer.require()
    with migrated_server(tmp_path_factory.mktemp("template")) as started:
        yield started


@pytest.fixture
def project(server, tmp_path):
    quick = {"LEASE": 4, "CONFIRM_TIMEOUT": 1, "BREAKER_CAP": 1}
    with Project(server, tmp_path, ALIASES, **quick) as made:
        yield made
        if (tmp_path / "log").exists():
            print((tmp_path / "log").read_text()[-6000:])


@pytest.fixture
def north(project):
    """The proxy through which the project reaches the database ``north``."""
    with TcpProxy("127.0.0.1", project.server.port) as proxy:
        project.ports["north"] = proxy.port
        yield proxy


def effects(project, alias, kind="shipped"):
    sql = f"SELECT number FROM shop_effect WHERE kind = '{kind}' ORDER BY number"
    return [number for (number,) in project.query(alias, sql)]


def wait_for(project, aliases, count, kind="shipped"):
    def has_all():
        return all(len(effects(project, alias, kind)) >= count for alias in aliases)

    wait_until(has_all, f"{count} orders are {kind} in {aliases}", every=0.1, patience=90)


@pytest.mark.full
@pytest.mark.parametrize("runner", ["outbox_consume", "celery"])
def test_committed_events_take_effect_once_through_kills_and_an_outage(
    project, north, runner, request
):
    line = "django outbox_consume --relay"
    if runner == "celery":
        project.env["BROKER"] = request.getfixturevalue("redis_server").url
        project.outbox["CELERY"] = {"APP": "tests.sharded.celery_app:app"}
        project.start("celery -A tests.sharded.celery_app beat")
        line = "celery -A tests.sharded.celery_app worker -c 2 --without-mingle --without-gossip"
    project.python(PLACE.format(first=0, aliases=ALIASES))
    worker = project.start(line)
    wait_for(project, ["north"], 1, "booked")
    north.stall()  # It accepts connections and says nothing.
    kill(worker)

    worker = project.start(line)
    project.python(PLACE.format(first=30, aliases=["default", "south"]))
    wait_for(project, ["south"], 25, "booked")
    kill(worker)
    project.start(line)
    wait_for(project, ["default", "south"], 40)
    assert len(effects(project, "north")) < 20

    north.cut()
    north.flow()
    project.python(PLACE.format(first=30, aliases=["north"]))
    wait_for(project, ALIASES, 40)
    committed = [number for number in range(60) if number % 3]
    for alias in ALIASES:
        assert effects(project, alias, "booked") == effects(project, alias) == committed
        workers = "SELECT 1 FROM django_outbox_consumerprocess WHERE is_connected"
        wait_until(partial(project.query, alias, workers), f"{alias} has a heartbeat")


@pytest.mark.full
def test_commands_finish_the_other_databases_and_name_the_one_that_is_down(project, north):
    project.python(PLACE.format(first=0, aliases=ALIASES))
    north.reject()

    assert "In north:" in project.manage("outbox_consume --relay --once", code=1)
    assert [len(effects(project, alias)) for alias in ALIASES] == [20, 0, 20]
    assert "In north:" in project.manage("outbox_prune", code=1)
    status = json.loads(project.manage("outbox_stats --json", code=1).splitlines()[0])
    assert ("database", "north") in [(it["code"], it["database"]) for it in status["problems"]]
    assert "counts" in status["databases"]["south"]


@pytest.mark.full
def test_a_schedule_fires_in_one_database(project):
    project.env["SCHEDULE"] = "1"
    project.start("django outbox_relay")
    sql = "SELECT headers ->> 'outbox-scheduled-for' FROM django_outbox_outboxmessage"
    wait_until(lambda: len(project.query("default", sql)) >= 3, "three occurrences", patience=90)

    fired = project.query("default", sql)
    assert len(set(fired)) == len(fired)
    assert project.query("north", sql) == project.query("south", sql) == []


def test_a_person_on_a_shard_is_exported_erased_and_erased_again_after_a_restore(project):
    ada, bob = uuid4(), uuid4()
    project.python(
        f"shard.set('north'); Customer.objects.create(uid='{ada}', email='ada@example.com')\n"
        f"shard.set('south'); Customer.objects.create(uid='{bob}', email='bob@example.com')"
    )
    project.server.query("CREATE DATABASE backup TEMPLATE north")
    living = "SELECT count(*) FROM django_outbox_encryption_subjectkey WHERE wrapped <> ''"

    project.outbox["DATABASES"] = ["default", "south"]
    assert "NOT erased in: north" in project.manage(
        f"outbox_erase customer:{ada} --dry-run", code=1
    )
    del project.outbox["DATABASES"]
    assert "ada@example.com" in project.manage(f"outbox_export customer:{ada}")
    project.manage(f"outbox_erase customer:{ada} --noinput")
    assert [project.query(alias, living) for alias in ALIASES] == [[(0,)], [(0,)], [(1,)]]

    project.server.query("DROP DATABASE north WITH (FORCE)")
    project.server.query("ALTER DATABASE backup RENAME TO north")
    found = project.manage("check --database north --database south", code=1)
    assert "E086" in found
    assert "W090" not in found
    project.manage("outbox_erase --again")
    assert [project.query(alias, living) for alias in ALIASES] == [[(0,)], [(0,)], [(1,)]]
