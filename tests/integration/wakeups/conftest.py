from tests.support.celery_shop import shop

__all__ = ["shop"]
