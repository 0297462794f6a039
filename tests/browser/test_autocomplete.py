"""Staff choose a customer whose name is encrypted in an autocomplete widget."""

from django.contrib import admin
from django.urls import path
from playwright.sync_api import expect

from django_outbox.encryption.admin import BlindSearchMixin
from tests.encryptionapp.models import Customer, Order

site = admin.AdminSite("autocomplete")
site.register(Order, autocomplete_fields=["customer"])


@admin.register(Customer, site=site)
class CustomerAdmin(BlindSearchMixin, admin.ModelAdmin):
    ordering = ["pk"]
    decrypt_search_fields = ["notes"]

    def get_autocomplete_label(self, customer):
        return customer.surname


urlpatterns = [path("admin/", site.urls)]


def test_the_widget_asks_to_keep_typing_and_then_shows_the_label(sit_down, settings):
    settings.ROOT_URLCONF = __name__
    settings.OUTBOX_ENCRYPTION = {**settings.OUTBOX_ENCRYPTION, "SEARCH_MAX_MATCHES": 1}
    ada = Customer.objects.create(surname="<b>Lovelace</b>", notes="Ada Lovelace")
    Customer.objects.create(surname="Smith", notes="Adam Smith")
    clerk = sit_down("add_order", "change_order", "view_customer")
    page = clerk.visit("/admin/encryptionapp/order/add/")
    options = page.locator(".select2-results__option")
    box = page.locator(".select2-search__field")

    page.locator(".select2-selection").click()
    box.press_sequentially("ada")
    expect(options).to_have_text(["Too many matches. Keep typing."])
    box.press("Enter")
    expect(page.locator("#id_customer")).to_have_value("")
    box.press_sequentially(" love")
    expect(options).to_have_text([ada.surname])
    options.click()
    page.get_by_label("Number").fill("1")
    page.get_by_role("button", name="Save and continue editing").click()

    page.wait_for_url("**/change/")
    expect(page.locator(".select2-selection")).to_contain_text(ada.surname)
    assert Order.objects.get().customer == ada
