"""Support finds an order by a value in its payload, but never by one that its page hides."""

import pytest
from django.contrib import admin
from django.contrib.auth.models import User
from django.contrib.messages.storage.cookie import CookieStorage
from django.db import OperationalError, connection
from django.template.response import TemplateResponse
from django.test.utils import CaptureQueriesContext
from django.views.debug import ExceptionReporter

from django_outbox.admin import call_search, lists, payload_search, search
from django_outbox.admin.messages import OutboxMessageAdmin
from django_outbox.admin.payload import SHOWN
from django_outbox.messages.routing import CALL_PREFIXES, DJANGO_TASKS, DOCUMENT_PREFIXES
from django_outbox.models import OutboxMessage
from tests.integration.admin.conftest import LIST, NAME, TOPIC, hidden, make
from tests.support.databases import on_every_database, on_mongodb
from tests.support.receiving import foreign, receive

pytestmark = pytest.mark.slow

SEARCH = f"{LIST}search/payloads/"
ORDER = "20278213"  # It could be a short id too.


@pytest.fixture
def support(browse):
    return browse("view")


def found(page):
    return [each.pk for each, _ in page.context["found"]]


def look(client, term):
    return found(client.post(SEARCH, {"term": term}))


@on_every_database
def test_a_search_without_a_match_offers_the_payloads(support):
    order = make(payload={"order": ORDER})
    offer = support.post(f"{LIST}search/", {"text": ORDER}, follow=True)
    assert f'name="text" value="{ORDER}"' in offer.text
    assert f'formaction="{SEARCH}"' in offer.text
    assert ORDER not in f"{offer.redirect_chain} {support.cookies} {dict(support.session)}"
    page = support.post(SEARCH, {"text": ORDER})
    assert found(page) == [order.pk]
    assert f"&quot;order&quot;: &quot;{ORDER}&quot;" in page.text
    assert "The search went back to" in page.text


@on_every_database
def test_whole_values_match_at_any_depth_and_newest_first(support):
    payloads = [{"a": 4711}, {"a": [{"b": ["x", "4711"]}]}, {"a": 4711.0}, [4711], {'": 1': 4711}]
    wanted = [make(payload=each).pk for each in payloads][::-1]
    others = [47110, "order 4711", "04711", -4711, 4711.5, {"4711": {}}, 'x\n"a": 4711\n', True]
    make(payload={"others": others, "4711": 2}, headers={"a": "4711"})
    for term in ("4711", " 4711\n", "\u200e“4711”\xa0", "#4711", '"4711",'):
        assert look(support, term) == wanted
    for term in ("471", "1", "others", "%", ".*\0(", "\u200e", "1e+999999999999999999999"):
        assert look(support, term) == []


@on_every_database
def test_text_and_numbers_are_compared_exactly(support):
    values = ["Zoë 注文😀", 'a"b\\c', "<b>", "007", 19.9, 2**53 + 1, " two\nlines"]
    order = make(payload={"values": values})
    for term in (
        "Zoe\u0308\xa0注文😀",
        'a"b\\c',
        "<b>",
        "007",
        "19.90",
        str(2**53 + 1),
        "two lines",
    ):
        assert look(support, term) == [order.pk], term
    for term in ("Zoe 注文😀", "zoë 注文😀", "7", str(2**53)):
        assert look(support, term) == [], term
    assert "<b>" not in support.post(SEARCH, {"term": "<b>"}).text


def test_nothing_matches_that_the_page_masks(browse, person):
    client = browse("view", "reveal", "reveal_arguments_outboxmessage")
    make(topic=TOPIC, payload={"person": {"name": NAME}})  # It was stored before it was marked.
    make(topic=f"{DJANGO_TASKS}.shop.mail", payload={"arguments": {"args": [NAME]}})
    for prefix in CALL_PREFIXES:
        make(topic=f"{prefix}shop.mail", payload={"call": {"args": [NAME]}})
    for prefix in DOCUMENT_PREFIXES:
        make(topic=f"{prefix}a", payload={"content": {"to": [NAME]}})
    assert look(client, NAME) == []
    assert look(client, person.payload["person"]["name"]["$jwe"]) == []
    assert look(client, "TR") == [person.pk]


def test_the_end_of_a_long_payload_is_neither_shown_nor_searched(support):
    order = make(payload=["first", "x" * SHOWN, ORDER])
    assert ORDER not in support.get(f"{LIST}{order.pk}/change/").text
    page = support.post(SEARCH, {"term": ORDER})
    assert found(page) == []
    assert "the payload is very long" in page.text
    assert look(support, "first") == [order.pk]


def test_the_search_covers_only_the_messages_that_the_user_may_see(browse, support, monkeypatch):
    make(payload=[ORDER], topic="secret")
    order, everything = make(payload=[ORDER]), OutboxMessageAdmin.get_queryset
    monkeypatch.setattr(
        OutboxMessageAdmin, "get_queryset", lambda *args: everything(*args).exclude(topic="secret")
    )
    assert look(support, ORDER) == [order.pk]
    assert browse("requeue").post(SEARCH, {"term": ORDER}).status_code == 403


def test_a_received_event_is_found(support, person_registered):
    receive(foreign({"order": ORDER}), foreign({"order": "other"}))
    assert look(support, ORDER) == [OutboxMessage.objects.earliest("id").pk]


@pytest.mark.parametrize(
    ("module", "limit", "value"),
    [(payload_search, "MESSAGES", 2), (lists, "SECONDS", 0), (call_search, "MATCHES", 2)],
)
def test_the_steps_find_each_message_once(support, monkeypatch, caplog, module, limit, value):
    monkeypatch.setattr(module, limit, value)
    keys = [make(payload=[ORDER]).pk for _ in range(5)]
    with caplog.at_level("DEBUG"), CaptureQueriesContext(connection) as queries:
        pages = [support.post(SEARCH, {"term": ORDER})]
        while pages[-1].context["searched"].looked_to:
            assert "The search went back to" in pages[-1].text
            pages.append(support.post(SEARCH, hidden(pages[-1])))
    assert len(pages) >= 3
    assert [each for page in pages for each in found(page)] == keys[::-1]
    assert ORDER not in f"{list(queries)} {caplog.text} {[page.headers for page in pages]}"
    assert "no-store" in pages[0]["Cache-Control"]


@pytest.mark.parametrize(
    ("url", "owner", "name"),
    [
        (SEARCH, call_search, "_rows"),
        (SEARCH, call_search, "note_outcomes"),
        (SEARCH, call_search, "badge"),
        (SEARCH, TemplateResponse, "resolve_template"),
        (LIST, lists, "note_outcomes"),
        (LIST, TemplateResponse, "resolve_template"),
    ],
)
def test_an_error_report_lacks_the_value(support, monkeypatch, url, owner, name):
    def fail(*args):
        raise OperationalError

    make(payload=[ORDER])
    monkeypatch.setattr(owner, name, fail)
    support.raise_request_exception = False
    response = support.post(url, {"text": ORDER})
    report = ExceptionReporter(response.wsgi_request, *response.exc_info, is_email=True)
    data = report.get_traceback_data()
    frames = [each["vars"] for each in data["frames"]]
    assert ORDER not in f"{frames} {data['filtered_POST_items']}"


@on_mongodb
def test_both_steps_work_on_mongodb(database, rf, monkeypatch):
    def post(view, **data):
        request = rf.post(SEARCH, data)
        request.user = User(is_superuser=True, is_staff=True)  # MongoDB has no test users.
        request._messages = CookieStorage(request)
        return view(admin.site._registry[OutboxMessage], request)

    monkeypatch.setattr(call_search, "MATCHES", 1)
    older, newer = make(payload={"order": int(ORDER)}), make(payload={"orders": [ORDER]})
    assert post(search.search_page, text=ORDER).status_code == 307
    for before, message in ((0, newer), (newer.pk, older)):
        page = post(payload_search.page, term=ORDER, before=before).render()
        assert f"{LIST}{message.pk}/change/" in page.text
