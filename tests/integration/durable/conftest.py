from tests.support.celery_shop import shop
from tests.support.durable_shop import durable
from tests.support.durable_steps import intercept, store, worker

__all__ = ["durable", "intercept", "shop", "store", "worker"]
