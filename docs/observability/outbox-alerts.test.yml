# Tests of the alert rules. In each test, the job "billing" has a problem and the job "shop" has none.
#   promtool test rules outbox-alerts.test.yml
rule_files: [outbox-alerts.yml]
evaluation_interval: 15s
tests:
  - name: a healthy service does not mask the relays of another
    interval: 15s
    input_series:
      - series: 'django_outbox_relays_alive{job="billing"}'
        values: 0x40
      - series: 'django_outbox_relays_alive{job="shop"}'
        values: 2x40
      - series: 'django_outbox_relays_missing{job="billing"}'
        values: 1x40
      - series: 'django_outbox_relays_missing{job="shop"}'
        values: 0x40
      - series: 'django_outbox_oldest_due_seconds{job="billing"}'
        values: 600x40
      - series: 'django_outbox_oldest_due_seconds{job="shop"}'
        values: 1x40
      - series: 'django_outbox_relay_breakers_open{job="billing", publisher="default"}'
        values: 1x40
      - series: 'django_outbox_relay_breakers_open{job="shop", publisher="default"}'
        values: 0x40
      - series: 'django_outbox_oldest_unresolved_call_seconds{job="billing"}'
        values: 600x40
      - series: 'django_outbox_oldest_unresolved_call_seconds{job="shop"}'
        values: 0x40
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="OutboxNoRelay", alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxRelayMissing", alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxMessagesWait", alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxBrokerDown", alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxCallsUnresolved", alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }

  - name: a short deployment does not page
    interval: 15s
    input_series:
      - series: 'django_outbox_relays_alive{job="billing"}'
        values: 1 0 0 0 1x20
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="OutboxNoRelay", alertstate="firing"})
        eval_time: 1m
        exp_samples: []

  - name: dead messages
    interval: 15s
    input_series:
      - series: 'django_outbox_messages{job="billing", state="dead"}'
        values: 3x40
      - series: 'django_outbox_messages{job="shop", state="dead"}'
        values: 0x40
      - series: 'django_outbox_dead_letters{job="billing", queue="ledger.dead"}'
        values: 3x40
      - series: 'django_outbox_dead_letters{job="shop", queue="ledger.dead"}'
        values: 0x40
      - series: 'django_outbox_flow_dead{job="billing", kind="consumer", name="ledger", transport="database"}'
        values: 3x40
      - series: 'django_outbox_flow_dead{job="shop", kind="consumer", name="ledger", transport="database"}'
        values: 0x40
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="OutboxDeadMessages", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxDeadLetters", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxDeadDeliveries", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }

  - name: one bad message pages once, postponements do not count, and the refusal of every mail pages
    interval: 15s
    input_series:
      - series: 'django_outbox_problems{job="shop", code="consumer_failing", level="error", subject="ledger"}'
        values: 1x20 stale _x20 1x4 stale
      - series: 'django_outbox_retried_total{job="shop", topic="#", cause="postponed"}'
        values: 0+5x100
      - series: 'django_outbox_consumed_total{job="shop", consumer="ledger", outcome="postponed"}'
        values: 0+5x100
      - series: 'django_outbox_problems{job="billing", code="mail_refused", level="error", subject="django-mail.default"}'
        values: 1x100
      - series: 'django_outbox_database_up{job="shop"}'
        values: 1x100
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{job="shop", alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="OutboxConsumerFailing"}', value: 1 }
      - expr: count by (alertname) (ALERTS{job="shop", alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="OutboxConsumerFailing"}', value: 1 }
      - expr: count(ALERTS{job="shop"})
        eval_time: 24m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{job="billing", alertstate="firing", severity="page"})
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="OutboxOutage"}', value: 1 }

  - name: counters
    interval: 15s
    input_series:
      - series: 'django_outbox_retried_total{job="billing", topic="#", cause="nacked"}'
        values: 0+5x100
      - series: 'django_outbox_retried_total{job="shop", topic="#", cause="nacked"}'
        values: 0x100
      - series: 'django_outbox_leases_lost_total{job="billing"}'
        values: 0+1x100
      - series: 'django_outbox_leases_lost_total{job="shop"}'
        values: 0x100
      - series: 'django_outbox_consumed_total{job="billing", consumer="ledger", outcome="failed"}'
        values: 0+5x100
      - series: 'django_outbox_consumed_total{job="shop", consumer="ledger", outcome="failed"}'
        values: 0x100
      - series: 'django_outbox_consumed_total{job="billing", consumer="ledger", outcome="handled"}'
        values: 0+5x100
      - series: 'django_outbox_consumed_total{job="shop", consumer="ledger", outcome="handled"}'
        values: 0+5000x100
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="OutboxAttemptsFail", alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxLeasesLost", alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxConsumerFails", alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }

  - name: problems of consumers fire within 15 seconds
    interval: 15s
    input_series:
      - series: 'django_outbox_problems{job="billing", code="no_consumer", level="error", subject="ledger"}'
        values: 1x20
      - series: 'django_outbox_problems{job="billing", code="consumer_failing", level="error", subject="ledger"}'
        values: 1x20
      - series: 'django_outbox_problems{job="billing", code="missing_key", level="error", subject="ledger"}'
        values: 1x20
      - series: 'django_outbox_problems{job="billing", code="consumer_behind", level="warning", subject="ledger"}'
        values: 1x20
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="OutboxNoConsumer", alertstate="firing"})
        eval_time: 15s
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxConsumerFailing", alertstate="firing"})
        eval_time: 15s
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxMissingKey", alertstate="firing"})
        eval_time: 15s
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxConsumerBehind", alertstate="firing"})
        eval_time: 15s
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxConsumerLate", alertstate="firing"})
        eval_time: 15s
        exp_samples: []

  - name: a deployment is given time before unknown messages alert
    interval: 1m
    input_series:
      - series: 'django_outbox_problems{job="billing", code="unknown_to_workers", level="warning", subject="ledger"}'
        values: 1x20
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="OutboxUnknownToWorkers", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="OutboxUnknownToWorkers", alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }

  - name: the durable inbox alerts for problems that last, but not for information
    interval: 1m
    input_series:
      - series: 'django_outbox_problems{job="ledger", code="reader_failing", level="error", subject="invoices"}'
        values: 1x20
      - series: 'django_outbox_problems{job="shop", code="reader_standing_by", level="info", subject="invoices"}'
        values: 1x20
      - series: 'django_outbox_problems{job="ledger", code="events_unhandled", level="warning", subject="invoices"}'
        values: 1x20
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="OutboxQueueNotStored", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="ledger"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxEventsUnhandled", alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - { labels: '{job="ledger"}', value: 1 }

  - name: problems that last
    interval: 15s
    input_series:
      - series: 'django_outbox_problems{job="billing", code="consumer_behind", level="error", subject="ledger"}'
        values: 1x20
      - series: 'django_outbox_problems{job="billing", code="consumer_missing", level="warning", subject="ledger"}'
        values: 1x20
      - series: 'django_outbox_problems{job="billing", code="broker_unreachable", level="error", subject="ledger"}'
        values: 1x20
      - series: 'django_outbox_problems{job="billing", code="no_consumer", level="warning", subject="ledger"}'
        values: 1x20
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="OutboxConsumerLate", alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxConsumerMissing", alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxBrokerUnreachable", alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxNoConsumer", alertstate="firing"})
        eval_time: 3m
        exp_samples: []

  - name: a service cannot read its database
    interval: 15s
    input_series:
      - series: 'django_outbox_database_up{job="billing"}'
        values: 0x40
      - series: 'django_outbox_database_up{job="shop"}'
        values: 1x40
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="OutboxUnwatched", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }

  - name: a service stops reporting while another continues
    interval: 15s
    input_series:
      - series: 'django_outbox_database_up{job="billing"}'
        values: 1 1 stale
      - series: 'django_outbox_database_up{job="shop"}'
        values: 1x40
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="OutboxUnwatched", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }

  - name: a pause is forgotten in one service and ignored in another
    interval: 15s
    input_series:
      - series: 'django_outbox_paused_seconds{job="billing", kind="topic", name="invoice.#"}'
        values: 90000x20
      - series: 'django_outbox_paused_seconds{job="shop", kind="consumer", name="ledger"}'
        values: 600x20
      - series: 'django_outbox_problems{job="shop", code="pause_ignored", level="warning", subject="ledger"}'
        values: 1x20
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertname=~"OutboxPause.*", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{job="billing", alertname="OutboxPausedLong"}', value: 1 }
          - { labels: '{job="shop", alertname="OutboxPauseIgnored"}', value: 1 }

  - name: one consumer has long waited for a service, and another has just begun to
    interval: 1m
    input_series:
      - series: 'django_outbox_outage_seconds{job="shop", kind="consumer", name="payments", error="Timeout"}'
        values: 600x5
      - series: 'django_outbox_outage_seconds{job="crm", kind="consumer", name="sync", error="Timeout"}'
        values: 20x5
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertname="OutboxServiceDown", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{job="shop", alertname="OutboxServiceDown"}', value: 1 }

  - name: one schedule is overdue, and another has just been deployed
    interval: 1m
    input_series:
      - series: 'django_outbox_problems{job="shop", code="schedule_overdue", level="error", subject="report"}'
        values: 1x20
      - series: 'django_outbox_problems{job="crm", code="schedule_not_started", level="info", subject="sync"}'
        values: 1x20
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertname=~"OutboxSchedule.*", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{job="shop", alertname="OutboxScheduleNotRunning"}', value: 1 }

  - name: webhooks have no sender, are late, or fail at a customer's endpoint
    interval: 1m
    input_series:
      - series: 'django_outbox_problems{job="billing", code="no_webhook_sender", level="error", subject="webhooks"}'
        values: 1x20
      - series: 'django_outbox_problems{job="shop", code="webhooks_behind", level="warning", subject="webhooks"}'
        values: 1x20
      - series: 'django_outbox_problems{job="crm", code="webhook_endpoints_failing", level="warning", subject="webhooks"}'
        values: 1x20
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertname=~"OutboxWebhooks.*", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{job="billing", alertname="OutboxWebhooksNotSent"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxWebhooksBehind", alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - { labels: '{job="shop"}', value: 1 }

  - name: an outage alerts although its diagnosis changes, but a short one and dead letters do not
    interval: 15s
    input_series:
      - series: 'django_outbox_problems{job="billing", code="no_relay", level="error", subject=""}'
        values: 1 1 1 stale _ _ 1 1 1 stale
      - series: 'django_outbox_problems{job="billing", code="broker_down", level="error", subject="default"}'
        values: _ _ _ 1 1 stale _ _ _ 1 1
      - series: 'django_outbox_database_up{job="billing"}'
        values: 1x20
      - series: 'django_outbox_problems{job="shop", code="no_consumer", level="error", subject="ledger"}'
        values: 1 1 stale
      - series: 'django_outbox_problems{job="shop", code="dead_letters", level="error", subject="ledger"}'
        values: 1x20
      - series: 'django_outbox_database_up{job="shop"}'
        values: 1x20
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="OutboxOutage", alertstate="firing"})
        eval_time: 2m15s
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }

  - name: an outage alerts although the process that served the metrics dies, but its restart does not
    interval: 15s
    input_series:
      - series: 'django_outbox_problems{job="billing", code="no_consumer", level="error", subject="ledger"}'
        values: 1 1 stale
      - series: 'django_outbox_database_up{job="billing"}'
        values: 1 1 stale
      - series: 'django_outbox_database_up{job="shop"}'
        values: 1 1 stale _ _ _ 1x20
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="OutboxOutage", alertstate="firing"})
        eval_time: 2m15s
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxUnwatched", alertstate="firing"})
        eval_time: 2m15s
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }

  - name: the process that serves the metrics keeps dying
    interval: 15s
    input_series:
      - series: 'django_outbox_database_up{job="billing"}'
        values: 1x20 stale _ _ 1 stale _ _ 1 stale _ _ 1 stale _ _ 1 stale _ _ 1 stale _ _ 1 stale _ _ 1 stale _ _ 1
      - series: 'django_outbox_database_up{job="shop"}'
        values: 1x60
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="OutboxUnwatched", alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }

  - name: an idle system has scaled to zero
    interval: 15s
    input_series:
      - series: 'django_outbox_relays_alive{job="shop"}'
        values: 0x40
      - series: 'django_outbox_oldest_due_seconds{job="shop"}'
        values: 0x40
      - series: 'django_outbox_problems{job="shop", code="no_relay", level="info", subject=""}'
        values: 1x40
      - series: 'django_outbox_database_up{job="shop"}'
        values: 1x40
    promql_expr_test:
      - expr: ALERTS
        eval_time: 9m
        exp_samples: []

  - name: problems that are found in stored rows, and a deleted queue
    interval: 1m
    input_series:
      - series: 'django_outbox_problems{job="billing", code="queue_missing", level="error", subject="ledger"}'
        values: 1x70
      - series: 'django_outbox_problems{job="billing", code="events_missing", level="error", subject="ledger"}'
        values: 1x70
      - series: 'django_outbox_problems{job="billing", code="subscription_missing", level="error", subject="ledger"}'
        values: 1x70
      - series: 'django_outbox_problems{job="billing", code="worker_killed", level="error", subject="ledger"}'
        values: 1x70
      - series: 'django_outbox_problems{job="billing", code="handler_hangs", level="warning", subject="ledger"}'
        values: 1x70
      - series: 'django_outbox_problems{job="billing", code="consumer_blocked", level="warning", subject="ledger"}'
        values: 1x70
      - series: 'django_outbox_problems{job="billing", code="postponed", level="warning", subject="ledger"}'
        values: 1x70
      - series: 'django_outbox_problems{job="billing", code="not_pruned", level="warning", subject="ledger"}'
        values: 1x70
      - series: 'django_outbox_problems{job="billing", code="webhook_sender_missing", level="warning", subject="ledger"}'
        values: 1x70
      - series: 'django_outbox_problems{job="billing", code="calls_missing", level="warning", subject="celery-tasks"}'
        values: 1x70
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="OutboxEventsMissing", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{ labels: '{job="billing"}', value: 1 }]
      - expr: count by (job) (ALERTS{alertname="OutboxCallsMissing", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxQueueMissing", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxSubscriptionMissing", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxWorkerKilled", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxHandlerHangs", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxConsumerBlocked", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxPostponed", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxNotPruned", alertstate="firing"})
        eval_time: 61m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="OutboxSenderMissing", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }

  - name: a limit is too low if its backlog grows or is too large to count, but not if it shrinks
    interval: 1m
    input_series:
      - series: 'django_outbox_problems{job="billing", code="at_limit", level="warning", subject="crm"}'
        values: 1x60
      - series: 'django_outbox_flow_backlog{job="billing", kind="consumer", name="crm"}'
        values: 1000+900x10 10000x49
      - series: 'django_outbox_problems{job="shop", code="at_limit", level="warning", subject="crm"}'
        values: 1x60
      - series: 'django_outbox_flow_backlog{job="shop", kind="consumer", name="crm"}'
        values: 9000-100x60
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="OutboxLimitTooLow", alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }

  - name: a limit is too low if hourly batches pile up, but not for one batch that takes hours
    interval: 1m
    input_series:
      - series: 'django_outbox_problems{job="billing", code="at_limit", level="warning", subject="crm"}'
        values: _x14 1x105
      - series: 'django_outbox_flow_backlog{job="billing", kind="consumer", name="crm"}'
        values: 0x9 1000-10x59 1400-10x49
      - series: 'django_outbox_problems{job="shop", code="at_limit", level="warning", subject="crm"}'
        values: _x14 1x105
      - series: 'django_outbox_flow_backlog{job="shop", kind="consumer", name="crm"}'
        values: 0x9 9000-10x109
    promql_expr_test:
      - expr: max by (job) (max_over_time(ALERTS{alertname="OutboxLimitTooLow", alertstate="firing"}[2h]))
        eval_time: 115m
        exp_samples:
          - { labels: '{job="billing"}', value: 1 }
