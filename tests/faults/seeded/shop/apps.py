from django.apps import AppConfig
from django.conf import settings

from tests.support.grace import shorten_grace


class ShopConfig(AppConfig):
    name = "tests.faults.seeded.shop"

    def ready(self):
        shorten_grace()  # Like the leases, so that a pause of a few seconds leads to a take-over.
        for name in settings.SHOP.mutations:
            from tests.faults.seeded.shop import mutations

            getattr(mutations, name)()
