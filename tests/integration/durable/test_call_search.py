"""Support finds calls by their task's name, and within one task by an argument."""

from datetime import UTC, datetime
from decimal import Decimal
from uuid import uuid4

import pytest
from django.contrib.admin.models import LogEntry
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_outbox.admin import call_search, search
from django_outbox.models import AuditEntry, OutboxMessage
from tests.integration.admin.conftest import LIST, browse, hidden
from tests.support.databases import on_every_database, on_postgresql
from tests.support.stored_calls import delivered, in_outbox, run

pytestmark = pytest.mark.slow

__all__ = ["browse"]
SEARCH = f"{LIST}search/calls/?name=shop.mail"
ADDRESS = "ada@example.org"


@pytest.fixture
def mail(durable):
    return durable.task("shop.mail")(lambda *args, **kwargs: None)


@pytest.fixture
def support(browse):
    return browse("view", "reveal", "reveal_arguments_outboxmessage")


def found(page):
    return [each.correlation_id for each, _ in page.context["found"]]


@pytest.mark.parametrize("name", ["shop.mail", "mail", "gone.task"])
def test_the_search_box_takes_the_name_of_a_task(mail, browse, name):
    mail.delay()
    in_outbox("gone.task")
    page = browse("view").post(f"{LIST}search/", {"text": name}, follow=True)
    [call] = page.context["cl"].result_list
    assert call.topic.endswith(name)


@on_every_database
def test_whole_values_are_found_in_encrypted_arguments(durable, mail, support):
    key = uuid4()
    calls = [mail.delay(4711), mail.delay(to={"ids": ["customer_4711"]}), mail.delay(47110, key)]
    durable.task("shop.other")(lambda _: None).delay(4711)
    assert found(support.post(SEARCH, {"term": " 4711"})) == [calls[1].id, calls[0].id]
    assert found(support.post(SEARCH, {"term": str(key).upper()})) == [calls[2].id]
    assert found(support.post(SEARCH, {"term": ".*\0("})) == []


def test_the_search_is_audited_without_its_term(mail, support, caplog):
    mail.delay(ADDRESS)
    with caplog.at_level("DEBUG"), CaptureQueriesContext(connection) as queries:
        page = support.post(SEARCH, {"term": ADDRESS})
    entry = AuditEntry.objects.get(action="messages.search")
    assert (entry.action, entry.selection, entry.count) == ("messages.search", "task shop.mail", 1)
    assert ADDRESS not in f"{list(queries)} {caplog.text} {page.headers}"
    assert page.text.count("example.org") == 2  # in the search box, and as the matching value
    assert "no-store" in page["Cache-Control"]


@pytest.mark.parametrize("permission", ["reveal", "reveal_arguments_outboxmessage"])
def test_the_search_needs_both_permissions(mail, browse, permission):
    client = browse("view", permission)
    assert client.post(SEARCH, {"term": "1"}).status_code == 403
    assert SEARCH not in client.get(f"{LIST}?task=shop.mail").text


@pytest.mark.parametrize(("limit", "value"), [("CALLS", 2), ("MATCHES", 2), ("SECONDS", 0)])
def test_the_steps_find_each_call_once(mail, support, monkeypatch, limit, value):
    monkeypatch.setattr(call_search, limit, value)
    ids = [mail.delay(7).id for _ in range(5)]
    pages = [support.post(SEARCH, {"term": "7"})]
    while pages[-1].context["searched"].looked_to:
        pages.append(support.post(SEARCH, hidden(pages[-1])))
    assert len(pages) >= 3
    assert [each for page in pages for each in found(page)] == ids[::-1]


@on_postgresql
def test_large_calls_are_not_kept_in_memory_together(mail, support, monkeypatch):
    def count_payloads(execute, sql, params, many, context):
        result = execute(sql, params, many, context)
        if any(column[0] == "payload" for column in context["cursor"].description or ()):
            loaded.append(context["cursor"].rowcount)
        return result

    monkeypatch.setattr(call_search, "SECONDS", 600)
    loaded, ids = [], [mail.delay(7, "x" * size).id for size in [200_000, 1] * 3]
    with connection.execute_wrapper(count_payloads):
        assert found(support.post(SEARCH, {"term": "7"})) == ids[::-1]
    assert loaded == [3, 1, 1, 1]


def _never():
    pytest.fail("The search has unpickled an argument.")


class Pickled:
    def __reduce__(self):
        return _never, ()


def test_pickled_and_unreadable_calls_are_counted(durable, mail, support):
    durable.app.conf.accept_content = ["json", "pickle"]
    call = mail.apply_async([4711, Pickled()], serializer="pickle")
    in_outbox()
    page = support.post(SEARCH, {"term": "4711"})
    searched = page.context["searched"]
    assert (found(page), searched.shortened, searched.unreadable) == ([call.id], 1, 1)


def test_the_matching_value_is_shown_and_audited_as_a_reveal(mail, support, caplog):
    mail.delay("Anna <anna.smith@example.com>", "another secret")
    with caplog.at_level("DEBUG"), CaptureQueriesContext(connection) as queries:
        page = support.post(SEARCH, {"term": "smith@example.com"})
    assert "Anna &lt;anna.smith@example.com&gt;" in page.text
    assert "another secret" not in page.text
    assert "anna.smith" not in f"{list(queries)} {caplog.text} {page.context}"
    call = OutboxMessage.objects.get()
    assert str(call.message_id) in AuditEntry.objects.get(action="messages.reveal").selection
    assert LogEntry.objects.get().object_id == str(call.pk)


def test_numbers_and_days_are_found_as_celery_stores_them(mail, support):
    call = mail.delay(19.9, Decimal("5.50"), datetime(2027, 3, 4, 12, tzinfo=UTC))
    for term in ("19.90", "5,5", "2027-03-04"):
        assert found(support.post(SEARCH, {"term": term})) == [call.id]


@on_every_database
def test_both_boxes_find_a_pasted_task_id(mail, support):
    key = mail.delay().id
    mail.apply_async(task_id="Order-7")
    line = f"[2027-01-01 10:00:00,123: INFO/MainProcess] Task shop.mail[{key}] succeeded: 'a@b.c'"
    forms = dict.fromkeys([key.upper(), key.replace("-", ""), f"\u200e“{key}”", line], key)
    for text, wanted in (forms | {"shop.mail[Order-7]": "Order-7"}).items():
        url = support.post(f"{LIST}search/", {"text": text}).url
        assert url.lower() == f"{LIST}?correlation={wanted.lower()}"  # MySQL ignores case.
        assert found(support.post(SEARCH, {"term": text})) == [wanted]


@on_every_database
def test_a_short_id_finds_a_recent_or_dead_call(mail, support, monkeypatch):
    monkeypatch.setattr(search, "RECENT", 1)
    for call in delivered(status="dead") + in_outbox():
        page = support.post(f"{LIST}search/", {"text": call.message_id.hex[-8:].upper()})
        assert page.url == f"{LIST}{call.pk}/change/"


def test_the_exact_text_comes_first_and_a_command_never_guesses(mail, support):
    in_outbox(correlation_id="4711")
    assert support.post(f"{LIST}search/", {"text": "#4711"}).url.endswith("=4711")
    said = run("outbox_discard", "--status=pending", "--correlation-id=#4711")
    assert "Did you mean '4711'?" in said
    assert OutboxMessage.objects.get().status == "pending"
    in_outbox(correlation_id="#4711")
    assert support.post(f"{LIST}search/", {"text": "#4711"}).url.endswith("=%234711")


def test_the_keys_of_a_dictionary_are_found(mail, support):
    call = mail.delay({4711: "gold"})
    assert found(support.post(SEARCH, {"term": "4711"})) == [call.id]
    assert found(support.post(SEARCH, {"term": "args"})) == []


def test_the_id_of_a_task_finds_its_state_but_no_argument(mail, support):
    said = run("outbox_stats", "--id", mail.delay(ADDRESS).id)
    assert "shop.mail" in said
    assert ADDRESS not in said
    assert found(support.post(f"{LIST}search/payloads/", {"term": ADDRESS})) == []
