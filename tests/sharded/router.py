from contextvars import ContextVar

#: The shard of the running request. The package does not know this variable.
shard = ContextVar("shard", default=None)


class Router:
    def db_for_write(self, model, **hints):
        from django_outbox import current_outbox

        return shard.get() or (current_outbox() if model._meta.model_name == "effect" else None)

    db_for_read = db_for_write
