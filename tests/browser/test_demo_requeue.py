"""A reader follows the demo's last lines, and requeues its failed message in the admin."""

import re
from contextlib import closing

import pytest
from playwright.sync_api import expect

from tests.acceptance.example import copy_example, manage_well, serving

PASSWORD = "only-for-this-test"


@pytest.mark.full
def test_the_demos_dead_message_is_booked_after_a_requeue(chromium, tmp_path):
    copy_example(tmp_path)
    output = manage_well("outbox_demo", root=tmp_path)
    [path] = re.findall(r"http://127.0.0.1:8000(\S+)", output)
    [number] = re.findall(r"when invoice (\S+) arrives", output)
    user = ["--noinput", "--username=root", "--email=root@example.com"]
    manage_well("createsuperuser", *user, root=tmp_path, DJANGO_SUPERUSER_PASSWORD=PASSWORD)
    with serving({}, tmp_path) as address, closing(chromium.new_page()) as page:
        page.goto(address + path)
        page.get_by_label("Username").fill("root")
        page.get_by_label("Password").fill(PASSWORD)
        page.get_by_role("button", name="Log in").click()
        expect(page.locator("#result_list tbody tr")).to_have_count(1)
        page.get_by_role("button", name="Requeue everything that matches…").click()
        page.get_by_label("Reason").fill("The books are open again.")
        with page.expect_navigation():
            page.get_by_label("Reason").press("Enter")

        manage_well("outbox_relay", "--once", root=tmp_path)
        page.goto(address)
        page.get_by_role("link", name="Entries").click()
        expect(page.get_by_role("link", name=number)).to_have_count(4)
