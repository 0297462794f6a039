from tests.support.celery_shop import shop
from tests.support.durable_shop import durable

__all__ = ["durable", "shop"]
