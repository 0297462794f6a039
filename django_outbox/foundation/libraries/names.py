"""The undocumented names that this package uses in other libraries, by the feature that needs them.

The names are listed here and not in the ``compat`` modules, because those import their libraries.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final


class Feature:
    """Something that stops working if one of its names is missing."""

    def __init__(self, loss: str, names: Mapping[str, str], *, is_essential: bool = False) -> None:
        """Describe a feature.

        :param loss: What happens without it, as the end of a sentence.
        :param names: For each ``"module"`` or ``"module:Class"``, its names, separated by spaces.
            Those of a ``"module:function"`` are its parameters.
        :param is_essential: Whether messages stop or data is at risk without it.
        """
        self.loss = loss
        self.names = names
        self.is_essential = is_essential


# Celery, kombu and py-amqp.

_CONSUMER: Final = "celery.worker.consumer.consumer:Consumer"
_REDIS: Final = "kombu.transport.redis:Channel"

RATE_LIMITS: Final = Feature(
    "the rate_limit of consumer tasks may be ignored",
    {
        _CONSUMER: "task_buckets disable_rate_limits",
        "celery.app.task:Task": "Strategy",
        "kombu.utils.limits:TokenBucket": "contents",
    },
)
BUSY_WORKERS: Final = Feature(
    "a busy worker is shown as idle, and does not pass on the wake-ups that it has prefetched",
    {"celery.worker.state": "active_requests reserved_requests"},
)
SAFE_FORKS: Final = Feature(
    "a new pool process may inherit a lock from a slow background job, and hang",
    {
        "billiard.pool:Pool": "_create_worker_process _repopulate_pool _pool _processes maintain_pool threads",
        "celery.concurrency.prefork:TaskPool": "Pool BlockingPool",
    },
)
WHOLE_REPORTS: Final = Feature(
    "a worker that loses its broker may miss the end of a durable call",
    {
        "celery.concurrency.asynpool:AsynPool": "ResultHandler",
        "celery.concurrency.asynpool:ResultHandler": "_recv_message",
    },
)
SHORT_TRACEBACKS: Final = Feature(
    "a worker may hang if a task fails while the worker stops",
    {"billiard.reduction": "register"},
)
WORKER_REPORTS: Final = Feature(
    "the reports and warnings about Celery's workers are incomplete",
    {
        _CONSUMER: "task_consumer",
        "celery.app.amqp:Queues": "consume_from",
        "celery.concurrency.base:BasePool": "num_processes",
        "celery.worker.worker:WorkController": "pool_cls",
        "kombu.transport.virtual.base:QoS": "_delivered",
    },
)
QUEUE_LENGTHS: Final = Feature(
    "queues are not measured, and wake-ups may pile up while no worker runs",
    {
        _REDIS: "_size _q_for_pri _queue_cycle priority_steps client unacked_key unacked_index_key",
        "celery.local:Proxy": "_get_current_object",
    },
)
MESSAGE_GUARD: Final = Feature(
    "a malformed or rejected task message may be lost, or may stop the worker",
    {_CONSUMER: "create_task_handler on_decode_error strategies"},
)
OWN_QUEUES: Final = Feature(
    "a dead letter may name the wrong queue, and a missing queue needs a restart",
    {_CONSUMER: "task_consumer call_soon", "kombu.messaging:Consumer": "_active_tags"},
)
RECONNECTING: Final = Feature(
    "an error of the broker may stop the worker",
    {_CONSUMER: "connection_errors channel_errors"},
)
WORKER_STATE: Final = Feature(
    "consumer tasks may not notice the worker's pool or a cold shutdown",
    {
        "billiard.common": "_should_have_exited",
        "celery.apps.worker": "on_cold_shutdown",
        "celery.utils.log": "current_process_index",
    },
)
TASK_DISCOVERY: Final = Feature(
    "finding the consumer tasks sets Django up a second time",
    {
        "celery.fixups.django": "DjangoFixup",
        "celery.loaders.base:BaseLoader": "default_modules import_task_module",
        "celery.utils.dispatch.signal:Signal": "_live_receivers",
    },
)
ANNOTATIONS: Final = Feature(
    "task_annotations may not apply to the tasks of django_outbox as documented",
    {"celery.app.annotations": "resolve_all", "celery.app.task:Task": "annotate add_around"},
)
REDIS_AND_SQS: Final = Feature(
    "publishing task messages may fail on Redis and SQS",
    {
        _REDIS: "pool global_keyprefix get_table",
        "kombu.connection:Connection": "declared_entities",
        "kombu.transport.virtual.base:Channel": "typeof",
    },
)
CELERY: Final = (
    RATE_LIMITS,
    BUSY_WORKERS,
    SAFE_FORKS,
    WHOLE_REPORTS,
    SHORT_TRACEBACKS,
    WORKER_REPORTS,
    QUEUE_LENGTHS,
    MESSAGE_GUARD,
    OWN_QUEUES,
    RECONNECTING,
    WORKER_STATE,
    TASK_DISCOVERY,
    ANNOTATIONS,
    REDIS_AND_SQS,
    Feature("a spawned pool process is not set up", {"billiard.context": "get_spawning_popen"}),
    Feature("consumer tasks with pydantic=True fail", {"celery.app.base": "pydantic_wrapper"}),
    Feature(
        "a router in task_routes that raises an exception blocks wake-ups",
        {"celery.app.routes:Router": "query_router"},
    ),
    Feature(
        "the error that caused a retry may appear in Celery's log and results",
        {"celery.exceptions:Retry": "exc excs"},
    ),
    Feature(
        "workers cannot receive the events that CeleryPublisher sends",
        {"celery.app.amqp:Queues": "consume_from"},
    ),
    Feature(
        "Celery's workers cannot run consumers",
        {
            "celery._state": "_task_stack",
            "celery.app.routes:Router": "route routes",
            "celery.app.task:Task": "request_stack pop_request",
        },
        is_essential=True,
    ),
)

STORED_CALLS: Final = Feature(
    "task calls cannot go through the outbox",
    {
        "amqp.basic_message:Message": "PROPERTIES",
        "amqp.serialization": "dumps",
        "amqp.transport:SSLTransport": "_wrap_socket",
        "celery._state": "_get_active_apps",
        "celery.app.amqp:AMQP": "send_task_message",
        "celery.app.base:Celery": "_tasks amqp_cls control_cls task_cls",
        "kombu.messaging:Producer": "__connection__",
    },
    is_essential=True,
)
LATE_SUBSCRIPTION: Final = Feature(
    "calling a task fails while a Redis result backend is down",
    {
        "celery.app.base:Celery": "_get_backend _backend",
        "celery.backends.redis:ResultConsumer": (
            "subscribed_to consume_from cancel_for on_wait_for_pending drain_events on_state_change"
        ),
    },
)
CELERY_CALLS: Final = (STORED_CALLS, LATE_SUBSCRIPTION)

DURABLE_RUNS: Final = Feature(
    "durable tasks cannot run",
    {
        "celery.app.trace": "build_tracer task_has_custom fast_trace_task",
        "celery.app.trace:fast_trace_task": "_loc",
        "celery.app.task:Task": "__trace__ Strategy",
        "celery.backends.base:Backend": "_call_task_errbacks",
        "celery.worker.request:Request": (
            "_payload _eta _already_revoked _announce_revoked request_dict maybe_expire revoked"
        ),
        "celery.worker.state": (
            "revoked requests reserved_requests active_requests task_ready should_stop should_terminate"
        ),
        "celery.worker.worker:WorkController": "semaphore use_eventloop pool_putlocks",
        "celery.concurrency.base:BasePool": "apply_async active is_green num_processes _pool",
        "celery.concurrency.thread:ApplyResult": "f",
        "billiard.pool:Pool": "_cache _pool",
        "billiard.pool:ApplyResult": "ready worker_pids",
        "kombu.transport.virtual.base:QoS": "can_consume",
        "kombu.common:QoS": "callback value",
        "celery.worker.strategy": "default hybrid_to_proto2",
        "kombu.serialization": "prepare_accept_content",
        _CONSUMER: (
            "pool hub timer disable_rate_limits event_dispatcher on_task_request on_task_message"
            " task_consumer prefetch_multiplier qos"
        ),
    },
    is_essential=True,
)
DURABLE_CALLS: Final = (*CELERY_CALLS, DURABLE_RUNS)

# Django and its database drivers.

_CONNECTION: Final = "django.db.backends.base.base:BaseDatabaseWrapper"

WATCHED_CONNECTIONS: Final = Feature(
    "a silent or idle database connection may go unnoticed",
    {
        _CONNECTION: (
            "connect get_new_connection init_connection_state _commit _rollback _set_autocommit"
            " is_usable close_if_health_check_failed"
        ),
        "pymysql.connections:Connection": "_sock _read_bytes _write_bytes _read_timeout",
    },
)
KEPT_CONNECTIONS: Final = Feature(
    "workers connect to the database more often", {_CONNECTION: "errors_occurred close_at"}
)
WATCHED_STATEMENTS: Final = Feature(
    "a query that hangs, or a handler's write to another database, may go unnoticed",
    {_CONNECTION: "execute_wrappers"},
)
WATCHED_ERRORS: Final = Feature(
    "an outage of the database may stop a relay or count as an attempt",
    {"django.db.utils:DatabaseErrorWrapper": "__exit__ wrapper"},
)
DJANGO: Final = (
    WATCHED_CONNECTIONS,
    WATCHED_ERRORS,
    WATCHED_STATEMENTS,
    KEPT_CONNECTIONS,
    Feature(
        "messages cannot be stored or handled",
        {
            _CONNECTION: (
                "in_atomic_block savepoint_ids atomic_blocks autocommit closed_in_transaction"
                " needs_rollback rollback_exc run_on_commit commit_on_exit"
            ),
            "django.db.models.sql.compiler:SQLCompiler": "as_sql compile",
            "django.db.models.sql.query:Query": "get_compiler where",
            "django.db.models.sql.subqueries:InsertQuery": "insert_values",
        },
        is_essential=True,
    ),
    Feature(
        "the outbox fails on the database that this name belongs to",
        {
            "django.db.backends.mysql.base:DatabaseWrapper": "mysql_is_mariadb isolation_level",
            "django.db.backends.postgresql.base:DatabaseWrapper": "isolation_level",
            "django.db.backends.postgresql.psycopg_any": "is_psycopg3 IsolationLevel",
            "django.db.backends.sqlite3.base:DatabaseWrapper": "is_in_memory_db",
        },
    ),
    Feature(
        "the migrations of django_outbox may fail",
        {
            "django.db.backends.base.schema:BaseDatabaseSchemaEditor": (
                "collect_sql collected_sql deferred_sql atomic_migration"
            ),
            "django.db.migrations.migration:Migration": "apply unapply",
        },
    ),
    Feature(
        "the transaction of a TestCase is mistaken for one of the project's",
        {"django.db.transaction:Atomic": "_from_testcase"},
    ),
    Feature(
        "idempotent requests and incoming webhooks may not find the request's body",
        {
            "django.http.request:HttpRequest": "_body _stream _read_started",
            "rest_framework.request:Request": "_request parser_context",
        },
    ),
    Feature(
        "views with @idempotent_request may fail",
        {
            "asgiref.sync:AsyncToSync": "executors",
            "django.template.response:SimpleTemplateResponse": "_post_render_callbacks",
            "ninja.operation:Operation": "_run_checks",
        },
    ),
)

# pika.

PIKA: Final = (
    Feature(
        "RabbitMQ cannot be used",
        {
            "pika.adapters.utils.nbio_interface": (
                "AbstractIOReference AbstractStreamProtocol AbstractStreamTransport"
            ),
            "pika.adapters.utils.selector_ioloop_adapter": "SelectorIOServicesAdapter",
            "pika.adapters.utils.nbio_interface:AbstractIOServices": (
                "create_streaming_connection call_later"
            ),
            "pika.connection:Connection": "callbacks bytes_received",
        },
        is_essential=True,
    ),
)

# django-mongodb-backend.

MONGODB: Final = Feature(
    "the outbox cannot use MongoDB",
    {
        "django_mongodb_backend.base:DatabaseWrapper": (
            "start_transaction_mongo commit_mongo validate_no_atomic_block get_collection session"
        ),
        "django_mongodb_backend.compiler:SQLCompiler": "pre_sql_setup build_query columns",
        "django_mongodb_backend.compiler:SQLInsertCompiler": "insert execute_sql",
        "django_mongodb_backend.compiler:SQLUpdateCompiler": "update",
        "django_mongodb_backend.introspection:DatabaseIntrospection": "get_migratable_models",
        "django_mongodb_backend.query:MongoQuery": "get_pipeline",
    },
    is_essential=True,
)

# The encryption app.

PLAINTEXT_CHECKS: Final = Feature(
    "the system checks overlook some admins, audit trails or caches with encrypted fields",
    {
        "cachalot.utils": "is_cachable",
        "cacheops.conf": "model_profile",
        "cacheops.query:QuerySetMixin": "_cache_results _should_cache",
        "django.contrib.admin.sites": "all_sites",
        "django.contrib.admin.sites:AdminSite": "_registry",
        "django.db.models.query:QuerySet": "_known_related_objects",
        "reversion.models:Version": "_object_version",
        "reversion.revisions": "_get_options",
    },
)
UNIQUE_INDEXES: Final = Feature(
    "a duplicate in a unique blind index may be a database error instead of a validation error",
    {
        "django.db.models.options:Options": "total_unique_constraints",
        "django.forms.models:BaseModelFormSet": "validate_unique unique_fields",
        "rest_framework.serializers:ModelSerializer": "get_unique_together_validators",
    },
)
ENCRYPTION: Final = (
    PLAINTEXT_CHECKS,
    UNIQUE_INDEXES,
    Feature(
        "a request to sort by an encrypted field causes a server error",
        {
            "django.contrib.admin.views.main:ChangeList": "get_ordering get_ordering_field",
            "django_filters.filters:OrderingFilter": "filter",
            "rest_framework.filters:OrderingFilter": "get_ordering get_template_context",
        },
    ),
    Feature(
        "the admin lacks the labels of erased values or of autocomplete results",
        {
            "django.contrib.admin.helpers": "lookup_field",
            "django.contrib.admin.templatetags.admin_list": "lookup_field",
            "django.contrib.admin.views.autocomplete:AutocompleteJsonView": "serialize_result",
        },
    ),
    Feature(
        "the XML serializer reads an encrypted JSON value as text",
        {"django.core.serializers.xml_serializer:Deserializer": "_handle_object"},
    ),
    Feature(
        "that package does not know the encrypted fields",
        {
            "graphene_django.converter": "convert_django_field",
            "model_bakery.generators": "default_mapping",
            "strawberry_django.fields.types": "field_type_map",
        },
    ),
    Feature(
        "encrypted fields cannot be used safely",
        {
            _CONNECTION: "execute_wrappers",
            "django.contrib.admin.models:LogEntryManager": "log_actions",
            "django.contrib.admin.options:ModelAdmin": "construct_change_message log_deletions message_user",
            "django.db.migrations.autodetector:MigrationAutodetector": (
                "_generate_removed_field _sort_migrations renamed_models"
            ),
            "django.db.models.base:Model": "save_base",
            "django.db.models.fields:Field": "_validators",
            "django.db.models.query": "MAX_GET_RESULTS",
            "django.db.models.query_utils:Q": "check referenced_base_fields",
            "django.db.models.sql.compiler:SQLCompiler": (
                "pre_sql_setup setup_query execute_sql apply_converters"
            ),
            "django.db.models.sql.query:Query": (
                "names_to_path get_meta get_external_cols resolve_ref set_values"
            ),
            "django.db.models.sql.subqueries:InsertQuery": "insert_values",
            "rest_framework.fields:Field": "validate_empty_values get_value",
        },
        is_essential=True,
    ),
)
