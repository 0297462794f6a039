"""Canaries for databases/compat.py and mongodb/compat.py.

If one fails, Django or django-mongodb-backend has changed a private API that these modules use.
"""

import inspect
from contextlib import suppress

import pytest
from django.db import DatabaseError, connection, connections, transaction
from django.db.models import F, Value
from django.db.models.functions import Upper

from django_outbox import enqueue
from django_outbox.databases import compat
from django_outbox.models import OutboxMessage, ProcessedMessage
from tests.support.databases import (
    on_every_database,
    on_mongodb,
    on_mysql,
    on_postgresql,
    on_sqlite,
)

pytestmark = pytest.mark.canary


def changed(what, part="databases"):
    return f"{what} has changed: adapt django_outbox/{part}/compat.py"


def fetch(sql, params=()):
    with connection.cursor() as cursor:
        cursor.execute(sql, params)
        return list(cursor.fetchall())


@pytest.fixture
def messages(database):
    with database.atomic():
        for topic in ("one", "two"):
            enqueue(topic, {})
    return OutboxMessage.objects.order_by("id")


@pytest.fixture
def connect(database):
    """Make further connections to the test's database, with additional options."""
    made = []

    def make(**options):
        other = connections.create_connection("default")
        settings = other.settings_dict
        other.settings_dict = {**settings, "OPTIONS": {**settings["OPTIONS"], **options}}
        made.append(other)
        return other

    yield make
    for each in made:
        each.close()


# Django's connections.


@on_sqlite
def test_an_error_of_the_driver_is_seen_before_django_converts_it(database):
    with pytest.raises(DatabaseError) as raised:
        fetch("SELECT no_such_column")
    assert raised.value.__cause__.outbox_disconnected is False, changed("DatabaseErrorWrapper")


@on_sqlite
def test_a_connection_knows_its_atomic_blocks(database):
    def state():
        checks = compat.in_atomic_block, compat.in_nested_block, compat.will_roll_back
        return tuple(check(connection) for check in checks)

    assert state() == (False, False, False)
    with transaction.atomic():
        assert state() == (True, False, False), changed("in_atomic_block")
        with transaction.atomic():
            assert state() == (True, True, False), changed("savepoint_ids")
        transaction.set_rollback(True)
        assert state() == (True, False, True), changed("needs_rollback")


@on_sqlite
def test_a_commit_callback_is_stored_with_its_savepoints(database):
    with transaction.atomic():
        assert compat.first_commit_callback(connection) is None
        transaction.on_commit(list)
        with transaction.atomic():
            assert compat.first_commit_callback(connection) is None, changed("savepoint_ids")
        assert compat.first_commit_callback(connection) is list, changed("run_on_commit")


@on_postgresql
def test_a_connection_knows_that_it_was_closed_in_a_transaction(database):
    with transaction.atomic():
        assert not compat.was_closed_in_transaction(connection)
        connection.close()
        assert compat.was_closed_in_transaction(connection), changed("closed_in_transaction")


@on_postgresql
def test_a_connection_knows_its_autocommit_mode_errors_and_age(connect):
    other = connect()
    assert compat.autocommits(other)
    assert other.connection is None
    other.settings_dict["CONN_MAX_AGE"] = 0
    other.ensure_connection()
    compat.close_if_unusable(other)
    assert other.connection is not None, changed("close_at")
    other.run_on_commit.append(None)
    assert compat.commit_callbacks(other) == 1, changed("run_on_commit")
    other.run_on_commit.clear()
    assert not compat.had_errors(other)
    with suppress(DatabaseError), other.cursor() as cursor:
        cursor.execute("SELECT no_such_column")
    assert compat.had_errors(other), changed("errors_occurred")
    other.set_autocommit(False)
    assert not compat.autocommits(other), changed("autocommit")


# Django's compiler, instances and schema editor.


@on_every_database
def test_querysets_and_expressions_compile_to_sql(messages):
    two = messages.filter(topic="two")
    assert fetch(*compat.sql_of(two.values("topic"))) == [("two",)], changed("SQLCompiler.as_sql()")
    for rows, expected in ((two, 1), (messages, 2)):
        condition, params = compat.condition_of(rows)
        sql = f"SELECT count(*) FROM {OutboxMessage._meta.db_table} WHERE {condition}"
        assert fetch(sql, params) == [(expected,)], changed("Query.where")
    sql, params = compat.expression_of(Upper(Value("a")), connection)
    assert fetch(f"SELECT {sql}", params) == [("A",)], changed("SQLCompiler.compile()")


@on_sqlite
def test_a_loaded_instance_has_the_state_that_enqueue_gives_its_own(messages):
    ours, loaded = compat.loaded_state("default"), messages.first()._state
    assert type(ours) is type(loaded)
    assert vars(loaded).items() - vars(ours).items() <= {
        ("fetch_mode", getattr(ours, "fetch_mode", None))
    }, changed("ModelState")


@on_postgresql
def test_a_schema_editor_collects_statements_and_comments(database):
    assert not compat.collects_sql(connection.schema_editor())
    with connection.schema_editor(collect_sql=True) as editor:
        assert compat.collects_sql(editor), changed("collect_sql")
        compat.collect_comment(editor, "a comment")
        editor.execute(compat.ddl_statement("SELECT 1"), None)
    assert editor.collected_sql == ["-- a comment", "SELECT 1;"], changed("collected_sql")


# Each vendor's backend.


@on_postgresql
def test_postgresql_tells_its_driver_and_isolation_level(connect):
    from psycopg import IsolationLevel

    assert compat.uses_psycopg3(), changed("psycopg_any.is_psycopg3")
    connected = connect(), connect(isolation_level=IsolationLevel.REPEATABLE_READ)
    found = [compat.is_repeatable_read(each) for each in connected]
    assert found == [False, True], changed("isolation_level")
    assert [compat.sees_later_commits(each) for each in connected] == [True, False]


@on_postgresql
def test_the_cursor_behind_djangos_wrapper_can_be_replaced(connect):
    with connect(server_side_binding=True).cursor() as cursor:
        compat.bind_on_client(cursor)
        cursor.execute("SELECT %s; SELECT %s", [1, 2])
        assert cursor.nextset(), changed("CursorWrapper.cursor")
        assert cursor.fetchall() == [(2,)]


@on_postgresql
def test_psycopg_tells_whether_it_prepares_statements(connect):
    other = connect()
    other.ensure_connection()
    assert not compat.prepares_statements(other.connection)
    other.connection.prepare_threshold = 5
    assert compat.prepares_statements(other.connection), changed("prepare_threshold")


@on_mysql
def test_mysql_tells_its_server_and_isolation_level(connect):
    [(version,)] = fetch("SELECT VERSION()")
    assert compat.is_mariadb(connection) == ("MariaDB" in version), changed("mysql_is_mariadb")
    for level in ("read committed", "serializable"):
        other = connect(isolation_level=level)
        other.ensure_connection()
        expected = level == "read committed"
        assert compat.is_read_committed(other) == expected, changed("isolation_level")


@on_mysql
def test_the_orms_updates_and_deletes_on_mysql_are_recognised(database, messages):
    rows = OutboxMessage.objects.filter(pk__in=[each.pk for each in messages])
    sent = []

    def record(execute, sql, params, many, context):
        sent.append(sql)
        return execute(sql, params, many, context)

    with database.transaction(), connection.execute_wrapper(record):
        assert rows.filter(status="pending").update(attempts=F("attempts") + 1) == 2
        assert "FORCE INDEX (PRIMARY)" in sent[-1], changed("The text of Django's UPDATE")
        assert rows.only("pk").delete()[0] == 2
        assert "FORCE INDEX (PRIMARY)" in sent[-1], changed("The text of Django's DELETE")
        ProcessedMessage.objects.filter(pk__in=[1, 2]).delete()
        assert "FORCE INDEX (PRIMARY)" in sent[-1], changed("The text of Django's DELETE")


@on_sqlite
def test_sqlite_tells_whether_it_has_a_file(connect):
    for name in (":memory:", "outbox.sqlite3"):
        other = connect()
        other.settings_dict["NAME"] = name
        assert compat.is_in_memory(other) == (name == ":memory:"), changed("is_in_memory_db()")


# django-mongodb-backend.


@pytest.fixture
def mongo(database):
    from django_outbox.mongodb import compat

    return compat


@on_mongodb
def test_the_wrapped_methods_have_the_expected_parameters(mongo):
    for method in mongo.Method:
        owner, name, expected = method.value
        found = tuple(inspect.signature(mongo.originals[method]).parameters)[1:]
        assert found == expected, changed(f"{owner.__name__}.{name}()", "mongodb")


@on_mongodb
def test_the_backend_calls_the_wrapped_methods(database, mongo, monkeypatch):
    called = {}

    def spy(method):
        owner, name, _ = method.value
        wrapped = getattr(owner, name)

        def call(self, *args, **kwargs):
            called[method] = self
            return wrapped(self, *args, **kwargs)

        monkeypatch.setattr(owner, name, call)

    for method in mongo.Method:
        spy(method)
    with database.atomic():
        ProcessedMessage.objects.create(consumer="ledger", message_id=enqueue("one", {}).message_id)
        ProcessedMessage.objects.update(topic="one")
    connection.introspection.django_table_names()
    # Migration operations call the other two, which Django documents.
    missing = {*mongo.Method} - {*called, mongo.Method.ADD_FIELD, mongo.Method.ALTER_FIELD}
    assert not missing, changed(f"The use of {missing}", "mongodb")

    topic = ProcessedMessage._meta.get_field("topic")
    inserting, updating = called[mongo.Method.INSERT], called[mongo.Method.UPDATE]
    table = ProcessedMessage._meta.db_table
    assert mongo.inserted_table(inserting) == table, changed("InsertQuery.model", "mongodb")
    assert topic in mongo.inserted_fields(inserting), changed("InsertQuery.fields", "mongodb")
    assert mongo.updated_fields(updating) == [topic], changed("UpdateQuery.values", "mongodb")


@on_mongodb
def test_the_backend_runs_queries_in_the_session_of_the_connection(database, mongo):
    assert mongo.session_of(connection) is None
    with database.atomic():
        enqueue("one", {})
        session = mongo.session_of(connection)
        assert session.client is mongo.client_of(connection), changed("database", "mongodb")
        assert OutboxMessage.objects.exists(), changed("session", "mongodb")
        mongo.discard_session(connections["default"])
    assert session.has_ended
    assert not OutboxMessage.objects.exists(), changed("session", "mongodb")


@on_mongodb
def test_querysets_and_expressions_compile_to_pipelines(messages, mongo):
    def topics(pipeline):
        collection = connection.get_collection(OutboxMessage._meta.db_table)
        return [each["topic"] for each in collection.aggregate(pipeline)]

    last = messages.reverse().values("topic")[:1]
    assert topics(mongo.pipeline_of(last)) == ["two"], changed("build_query()", "mongodb")
    match = mongo.match_of(messages.filter(topic="one"))
    assert topics(match) == ["one"], changed("WhereNode.as_mql()", "mongodb")
    assert len(topics(mongo.match_of(messages))) == 2
    upper = mongo.expression_of(OutboxMessage, Upper("topic"), connection)
    assert topics([*match, {"$set": {"topic": upper}}]) == ["ONE"], changed("as_mql()", "mongodb")
