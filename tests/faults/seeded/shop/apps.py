from django.apps import AppConfig
from django.conf import settings


class ShopConfig(AppConfig):
    name = "tests.faults.seeded.shop"

    def ready(self):
        for name in settings.SHOP.mutations:
            from tests.faults.seeded.shop import mutations

            getattr(mutations, name)()
