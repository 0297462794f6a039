from django.apps import AppConfig
from django.conf import settings


class ShopConfig(AppConfig):
    name = "tests.faults.seeded.shop"

    def ready(self):
        from tests.faults.seeded.shop import mutations

        for name in settings.SHOP.mutations:
            getattr(mutations, name)()
