"""The decisions of outgoing webhooks. They are pure functions: nothing here resolves a name or connects."""

from datetime import UTC, datetime, timedelta
from ipaddress import ip_network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_outbox.messages.retry_after import read_retry_after
from django_outbox.webhooks import signing
from django_outbox.webhooks.outgoing.addresses import AddressPolicy
from django_outbox.webhooks.outgoing.payloads import is_granted
from django_outbox.webhooks.outgoing.policy import (
    ErrorClass,
    Result,
    endpoint_wait,
    next_delay,
)
from django_outbox.webhooks.outgoing.validation import keeps_headers

DEFAULT = AddressPolicy()
NOT_PUBLIC = """
0.0.0.0 0.1.2.3 10.0.0.1 100.64.0.1 100.100.100.200 127.0.0.1 127.255.255.254 168.63.129.16 169.254.169.254
172.16.0.1 172.31.255.255 192.0.0.192 192.0.2.1 192.88.99.1 192.168.1.1 198.18.0.1 198.19.255.255 198.51.100.1
203.0.113.1 224.0.0.1 240.0.0.1 255.255.255.255 :: ::1 ::a00:1 ::ffff:127.0.0.1 ::ffff:100.64.0.1 ::ffff:8.8.8.8
64:ff9b::a00:1 64:ff9b:1::1 100::1 2001::1 2001:db8::1 2002:a00:1::1 3fff::1 5f00::1 fc00::1 fd00:ec2::254
fe80::1 fec0::1 ff02::1
"""


def failure(status=None, retry_after=0.0):
    return Result(0, 0, status, ErrorClass.STATUS if status else ErrorClass.TIMEOUT, retry_after)


@pytest.mark.parametrize("address", NOT_PUBLIC.split())
def test_an_address_that_is_not_public_is_refused(address):
    host = f"[{address}]" if ":" in address else address
    assert not DEFAULT.allows(address)
    assert DEFAULT.url_problem(f"https://{host}/") == "address"


@pytest.mark.parametrize(
    "address",
    ["1.1.1.1", "100.63.255.255", "100.128.0.0", "172.32.0.0", "223.255.255.255", "2606:4700::1"],
)
def test_a_public_address_is_allowed(address):
    assert DEFAULT.allows(address)


@given(st.ip_addresses())
def test_nothing_is_allowed_that_python_knows_to_be_private(address):
    assert not DEFAULT.allows(str(address)) or (address.is_global and not address.is_multicast)


def test_named_networks_are_allowed_and_denied_ones_win():
    allowed, denied = (
        (ip_network("10.1.0.0/16"),),
        (ip_network("10.1.2.0/24"), ip_network("1.1.1.1")),
    )
    policy = AddressPolicy(allowed=allowed, denied=denied)
    assert policy.allows("10.1.1.1")
    refused = (
        "10.2.0.1",
        "10.1.2.3",
        "::ffff:10.1.2.3",
        "1.1.1.1",
        "example.com",
        "2606:4700::1%eth0",
    )
    assert not any(map(policy.allows, refused))


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("https://example.com", None),
        ("HTTPS://user:token@bücher.example:8443/a?b=%2F#c", None),
        *(
            (url, "scheme")
            for url in ("http://example.com/", "ftp://example.com/", "//example.com")
        ),
        *(
            (f"https://{host}/", "address")
            for host in (
                *("localhost", "a.LOCALHOST.", "127.1", "2130706433", "0x7f.1", "0177.0.0.1"),
                *("127.0.0.1.", "example.com@10.0.0.1", "\uff11\uff12\uff17\u30020\u30020\u30021"),
            )
        ),
        *(
            (url, "malformed")
            for url in (
                *(
                    "",
                    "example.com",
                    "https://",
                    "file:///etc/passwd",
                    "https://a:0/",
                    "https://a:65536/",
                ),
                *(
                    "https://a/\r\nX: y",
                    "https://a b/",
                    "https://a\\@b/",
                    "https://[::1",
                    "https://a..b/",
                ),
                *("https://%31%30.0.0.1/", "https://a/" + "x" * 2000),
            )
        ),
    ],
)
def test_urls(url, problem):
    assert DEFAULT.url_problem(url) == problem


@given(st.text())
def test_no_url_or_header_raises(text):
    assert DEFAULT.url_problem(f"https://{text}") in (None, "malformed", "address")
    assert 0 <= read_retry_after(text, 0, timedelta(hours=1)) <= 3600


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        (" 120 ", 120),
        ("60.5", 60.5),
        ("9" * 5000, 3600),
        ("Thu, 01 Jan 2026 00:02:00 GMT", 120),
        ("Thu Jan  1 00:02:00 2026", 120),
        ("Wed, 31 Dec 2025 00:00:00 GMT", 0),
        *((each, 0) for each in ("-5", "nan", "soon", "", "Thu, 01 Jan 99999 00:00:00 GMT")),
    ],
)
def test_retry_after(header, seconds):
    now = datetime(2026, 1, 1, tzinfo=UTC).timestamp()
    assert read_retry_after(header, now, timedelta(hours=1)) == seconds


def test_retry_after_can_lengthen_a_delay_but_not_shorten_it():
    delays = [timedelta(seconds=100)]
    found = [next_delay(1, failure(429, seconds), delays, 0) for seconds in (1, 500)]
    assert found == [timedelta(seconds=100), timedelta(seconds=500)]


def test_only_signs_of_an_outage_hold_back_an_endpoint_for_long():
    delays = [timedelta(days=1)]
    assert [endpoint_wait(failure(), n, delays) for n in (1, 3, 10**9)] == [1, 4, 60]
    assert [endpoint_wait(failure(503), n, delays) for n in (1, 3)] == [1, 4]
    assert [endpoint_wait(failure(400), n, delays) for n in (1, 3, 10**9)] == [0, 0, 1]


def test_only_a_whole_signature_is_accepted():
    def accepts(header):
        return signing.is_signed([b"key"], "id", 1, b"{}", header)

    valid = signing.signature(b"key", "id", 1, b"{}")
    assert accepts(valid)
    assert not any(accepts(valid[:length]) for length in range(len(valid)))
    assert not accepts(valid + "A")
    for index in range(len(valid)):
        assert not accepts(f"{valid[:index]}!{valid[index + 1 :]}")


@pytest.mark.parametrize(
    ("grant", "opened"),
    [
        ("/address/city", ["/address/city"]),
        ("/address/*", ["/address/city", "/address/cityblock", "/address/street"]),
        ("/address", ["/address", "/address/city", "/address/cityblock", "/address/street"]),
    ],
)
def test_a_grant_opens_neither_its_parent_nor_its_siblings(grant, opened):
    fields = ["/address", "/address/city", "/address/cityblock", "/address/street", "/addressee"]
    assert [each for each in fields if is_granted(each, [grant])] == opened


@pytest.mark.parametrize(
    ("old", "new", "is_kept"),
    [
        ("https://a.test/x", "https://A.test:443/y", True),
        ("http://a.test/", "https://a.test/", True),
        ("https://a.test/", "http://a.test/", False),
        ("https://a.test/", "https://a.test:8443/", False),
        ("https://a.test/", "https://a.test@b.test/", False),
        ("", "https://a.test/", False),
    ],
)
def test_headers_stay_with_their_host(old, new, is_kept):
    assert keeps_headers(old, new) is is_kept
