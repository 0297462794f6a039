"""Mail is found by a recipient's address, until it is pruned or the address is forgotten."""

from datetime import timedelta

import pytest
from django.contrib.auth.models import User
from django.core.checks import run_checks
from django.core.mail import EmailMessage
from django.db import transaction
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import reverse
from django.utils import timezone

from django_outbox import enqueue
from django_outbox.encryption.exceptions import IndexIncomplete, KeyringError
from django_outbox.encryption.models import KeyFingerprint
from django_outbox.encryption.rotation import Task, reencrypt
from django_outbox.mail import find_mail, forget_recipient
from django_outbox.mail.recipients import normalised
from django_outbox.operations.archive import ArchiveInUse
from django_outbox.operations.personal_data.reencryption import PayloadSource
from django_outbox.operations.prune import prune
from tests.integration.mail.sending import ADA, BOB, EVE, relay, rows, send
from tests.support.databases import (
    on_every_database,
    on_every_database_and_mongodb,
)
from tests.support.key_service import NEW_INDEX_KEY, NEW_KEY, OLD_KEY
from tests.support.tenants import HOOK, tenant

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::PendingDeprecationWarning", "ignore::DeprecationWarning"),
]


def found(address):
    """Return the positions of the address's mails among all messages."""
    ids = list(rows.values_list("pk", flat=True))
    return sorted(ids.index(row.pk) for row in find_mail(address))


@pytest.fixture
def search(database):
    client = Client()
    client.force_login(User.objects.create_superuser("root"))

    def search(text, filters=""):
        answer = client.post(reverse("admin:django_outbox_outboxmessage_search"), {"text": text})
        return client.get(answer["Location"] + filters)

    return search


def listed(page):
    return sorted(row.pk for row in page.context["cl"].result_list)


@on_every_database_and_mongodb
def test_a_mail_is_found_by_each_recipient_until_she_is_forgotten(smtp, database):
    send("Ada <Ada@Example.com>")
    EmailMessage("Hi", "Text", to=[BOB], cc=[ADA], bcc=[EVE], reply_to=["x@example.com"]).send()
    send(BOB, ADA)
    assert (found(ADA), found(BOB), found(EVE)) == ([0, 1, 2], [1, 2], [1])
    assert found("x@example.com") == found("da@example.com") == found("") == []
    assert forget_recipient(ADA.upper()) == 3
    assert (found(ADA), found(BOB), found(EVE)) == ([], [1, 2], [1])
    assert forget_recipient(ADA) == 0
    assert relay().published == 3
    assert all(ADA in map(str.lower, each.recipients) for each in smtp.accepted)


@pytest.mark.parametrize(
    "typed", [" ADA@Bücher.example ", "ada@xn--bcher-kva.example", "Byron, A. <ada@bücher.example>"]
)
def test_the_spelling_of_an_address_does_not_matter(smtp, typed):
    send('"Lovelace, Ada" <ada@bücher.example>')
    assert found(typed) == [0]


def test_a_mail_may_have_more_tags_than_fit_into_the_headers_of_an_event(smtp):
    EmailMessage("Hi", "Text", bcc=[f"reader{n}@example.com" for n in range(2500)]).send()
    assert found("reader2499@example.com") == [0]
    smtp.sender_answer = "451 4.3.0 Later"
    assert relay().retried == 1


@on_every_database
def test_the_admin_finds_mail_and_tells_nobody_the_address(smtp, database, search, caplog):
    for recipients in ([ADA], [BOB, ADA], [BOB], [BOB, EVE]):
        send(*recipients)
    wanted = [row.pk for row in rows[:2]]
    caplog.set_level("DEBUG")
    with CaptureQueriesContext(database.connection) as queries:
        page, nothing = search("Ada@example.com"), search("ada@example.org")
        statements = str(queries.captured_queries)
    assert (listed(page), listed(nothing)) == (wanted, [])
    assert "index_tag" in statements
    seen = f"{statements} {caplog.text} {page.request} {page.content} {nothing.content}"
    assert "ada@" not in seen.lower()
    assert listed(search(ADA, "&topic=django-mail.%23&state=ready")) == wanted


def test_an_aggregate_id_with_an_at_sign_is_found_on_request(smtp, search):
    with transaction.atomic():
        row = enqueue("user.joined", {}, aggregate=("user", ADA))
    assert listed(search(ADA)) == []
    assert listed(search(f":{ADA}")) == listed(search(f"user:{ADA}")) == [row.pk]


def test_without_an_index_keyring_mail_is_sent_but_not_found(smtp, settings, search):
    settings.OUTBOX_ENCRYPTION = {}
    send()
    assert (found(ADA), forget_recipient(ADA), relay().published) == ([], 0, 1)
    page = search(ADA)
    assert listed(page) == []
    assert "configure the keyring" in page.content.decode()


def test_a_refused_recipient_finds_only_her_copy_and_stays_forgotten(smtp):
    smtp.recipient_answers = {BOB: "550 5.1.1", EVE: "550 5.1.1"}
    send(ADA, BOB, EVE)
    forget_recipient(EVE)
    relay()
    assert [row.status for row in find_mail(ADA)] == ["published"]
    assert [row.status for row in find_mail(BOB)] == ["dead"]
    assert found(EVE) == []


def test_a_rotation_keeps_the_tags_and_does_not_restore_forgotten_ones(smtp, settings):
    send(ADA, BOB)
    relay()
    send(ADA, BOB, EVE)
    send(ADA)
    send(EVE)
    forget_recipient(EVE)
    old = settings.OUTBOX_ENCRYPTION["KEYRINGS"]["index"].replace("primary", "retired")
    keyrings = {"default": f"{NEW_KEY} {OLD_KEY}", "index": f"{NEW_INDEX_KEY} {old}"}
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": keyrings}
    assert found(ADA) == [0, 1, 2]
    outcome = reencrypt(PayloadSource(), Task(index=True))
    assert (outcome.left, outcome.failures) == (0, {})
    assert (found(ADA), found(BOB), found(EVE)) == ([0, 1, 2], [0, 1], [])
    assert PayloadSource().census("default").index_kids == {"i2": 3}
    assert forget_recipient(BOB) == 2
    assert (found(ADA), found(BOB)) == ([0, 1, 2], [])


def test_a_lost_index_key_holds_up_no_rotation(smtp, settings):
    send(ADA, BOB)
    keyrings = {"default": f"{NEW_KEY} {OLD_KEY}", "index": NEW_INDEX_KEY}
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": keyrings}
    for refused in (find_mail, forget_recipient):
        with pytest.raises(IndexIncomplete):
            refused(ADA)
    assert reencrypt(PayloadSource(), Task(index=True)).left == 0
    assert (rows.get().index_tag, rows.get().headers) == ("", {})
    assert relay().published == 1


def test_tags_are_pruned_with_their_mail_and_are_not_archived(smtp):
    send(ADA, BOB)
    relay()
    archived = []
    ArchiveInUse("list", archived.extend).keep(rows)
    assert [each.headers for each in archived] == [{}]
    rows.update(published_at=timezone.now() - timedelta(days=365))
    prune()
    assert not find_mail(ADA).exists()


@on_every_database_and_mongodb
def test_a_tenant_finds_and_forgets_only_its_own_mail(smtp, database, settings):
    settings.OUTBOX_TENANTS = HOOK
    for name in ("acme", "beta", None):
        with tenant(name):
            send(ADA, BOB)
    with tenant("acme"):
        assert forget_recipient(ADA) == 1
        assert (found(ADA), found(BOB)) == ([], [0])
    with tenant("beta"):
        assert found(ADA) == [1]
    assert found(ADA) == [2]


def leave_out_index_keyring(settings, monkeypatch):
    monkeypatch.setenv("OUTBOX_KEYRING", NEW_KEY)
    monkeypatch.setenv("OUTBOX_INDEX_KEYRING", " ")
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS_FROM_ENV": True}


def test_mail_needs_only_the_default_variable(smtp, settings, monkeypatch):
    KeyFingerprint.objects.filter(ring="index").delete()
    leave_out_index_keyring(settings, monkeypatch)
    send(ADA)
    assert found(ADA) == []
    assert forget_recipient(ADA) == 0
    assert relay().published == 1


@pytest.mark.parametrize("is_required", [False, True])
def test_a_missing_index_variable_gets_one_warning(smtp, settings, monkeypatch, is_required):
    monkeypatch.setattr("django_outbox.encryption.conf._is_index_required", is_required)
    leave_out_index_keyring(settings, monkeypatch)
    [warning] = [each for each in run_checks() if "OUTBOX_INDEX_KEYRING" in each.msg]
    assert warning.id == "django_outbox_encryption.W002"


def test_a_process_without_the_index_variable_refuses_to_forget(smtp, settings, monkeypatch):
    send(ADA)
    leave_out_index_keyring(settings, monkeypatch)
    with pytest.raises(KeyringError, match="OUTBOX_INDEX_KEYRING"):
        forget_recipient(ADA)


def test_addresses_that_differ_in_a_sharp_s_are_kept_apart(smtp, database):
    send("info@gross.example")
    assert found("info@groß.example") == []
    send("info@groß.example")
    assert found("info@gross.example") == [0]
    assert found("INFO@groß.example") == found("info@xn--gro-7ka.example") == [1]


def test_mail_with_the_tag_of_the_looser_spelling_is_still_found(smtp, database, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("django_outbox.mail.recipients._indexed", normalised)
        send("info@groß.example", BOB)
    assert forget_recipient("info@groß.example") == 1
    assert found("info@groß.example") == []
