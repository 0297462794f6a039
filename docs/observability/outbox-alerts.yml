# Alert rules for Prometheus. The metrics are described in docs/reference/monitoring.md.
#
# Every alert is evaluated for each job, so give each service its own job name in Prometheus.
# Replace https://outbox-docs.example with the address at which you serve the documentation.
#   promtool test rules outbox-alerts.test.yml
groups:
  - name: django-outbox
    rules:
      - alert: OutboxOutage
        # The other rules start their timers again when an outage changes its code or its subject. This one does
        # not. It also bridges gaps of a minute, and keeps the last known outage if no process serves the metrics.
        expr: |
          max by (job) (max_over_time(django_outbox_problems{level="error", code!~"dead|dead_letters|consumer_failing"}[1m])) > 0
            or (
              max by (job) (max_over_time(django_outbox_problems{level="error", code!~"dead|dead_letters|consumer_failing"}[5m])) > 0
                unless max by (job) (django_outbox_database_up) == 1
            )
        for: 2m
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#fix-stuck-messages
          summary: Messages have not been getting through for two minutes.
          description: >-
            The dashboard in the Django admin and manage.py outbox_stats list the current problems.

      - alert: OutboxMessagesWait
        expr: max by (job) (django_outbox_oldest_due_seconds) > 300
        for: 1m
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#messages-wait-too-long
          summary: A message has been due for {{ $value | humanizeDuration }}.
          description: >-
            The message is not being published. Check the dashboard in the Django admin. Possible causes are
            that no relay is running, a broker is down, an earlier message of the same aggregate keeps
            failing, or the relays are too slow.

      - alert: OutboxNoRelay
        # A system that has scaled to zero needs no relay until a message is due.
        expr: max by (job, database) (django_outbox_relays_alive) < 1 and max by (job, database) (django_outbox_oldest_due_seconds) > 0
        for: 2m
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#no-relay-is-running
          summary: No relay is running, and messages are waiting.
          description: >-
            New messages are stored but not published. Start manage.py outbox_relay. No messages are lost.

      - alert: OutboxBrokerDown
        expr: max by (job, publisher) (django_outbox_relay_breakers_open) > 0
        for: 2m
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-broker-is-down
          summary: The broker of {{ $labels.publisher }} is not accepting messages.
          description: >-
            Messages wait without using up attempts, and the relays resume automatically. Check whether the
            broker is running, whether it has a resource alarm, and whether its password has changed.

      - alert: OutboxCallsUnresolved
        expr: max by (job) (django_outbox_oldest_unresolved_call_seconds) > 300
        for: 1m
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#the-outcome-of-a-call-is-unknown
          summary: The outcome of a call to another system has been unknown for {{ $value | humanizeDuration }}.
          description: >-
            The external request may or may not have taken effect. The Django admin lists these requests. If
            the consumer passes a look_up function, replay the message. Otherwise check the outcome in the
            other system.

      - alert: OutboxRelayMissing
        expr: max by (job) (django_outbox_relays_missing) > 0
        for: 2m
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-process-has-disappeared
          summary: "{{ $value }} relays have disappeared and have not been replaced."
          description: >-
            These relays were killed, or their machine is down. The other relays keep publishing. Start
            manage.py outbox_relay again to replace them.

      - alert: OutboxDeadMessages
        expr: max by (job) (django_outbox_messages{state="dead"}) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#messages-are-retrying-or-dead
          summary: "{{ $value }} messages are dead."
          description: >-
            The relay has stopped retrying these messages. Read the error in the Django admin, fix the cause,
            and then requeue or discard the messages.

      - alert: OutboxDeadLetters
        # Listing dead letters briefly removes them from their queue, so use the maximum over five minutes.
        expr: max by (job, queue) (max_over_time(django_outbox_dead_letters[5m])) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#dead-letters
          summary: "{{ $value }} dead letters are waiting in {{ $labels.queue }}."
          description: >-
            This service's consumers could not process these messages. Run manage.py outbox_dead_letters to
            see why, fix the cause, and then requeue or discard the messages.

      - alert: OutboxAttemptsFail
        expr: sum by (job, topic, cause) (rate(django_outbox_retried_total{cause!="postponed"}[10m])) > 0.05
        for: 15m
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#messages-are-retrying-or-dead
          summary: Attempts to publish {{ $labels.topic }} fail ({{ $labels.cause }}).
          description: >-
            The messages are retried at growing intervals, and are marked as dead after the last attempt.

      - alert: OutboxLeasesLost
        expr: sum by (job) (increase(django_outbox_leases_lost_total[30m])) > 0
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#leases-are-lost
          summary: "{{ $value | humanize }} messages lost their lease before their outcome was recorded."
          description: >-
            These messages may be delivered twice. Consumers that use the inbox skip the duplicate. Either
            publishing takes longer than the LEASE setting allows, or a relay was paused.

      - alert: OutboxConsumerFails
        expr: |
          sum by (job, consumer) (rate(django_outbox_consumed_total{outcome="failed"}[10m]))
            > 0.1 * sum by (job, consumer) (rate(django_outbox_consumed_total[10m]))
        for: 15m
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-consumer-is-failing
          summary: More than a tenth of the deliveries to {{ $labels.consumer }} fail.
          description: >-
            Failed messages are redelivered, and are dead-lettered after the last attempt. The consumer's log
            shows which exception was raised.

      - alert: OutboxNoConsumer
        expr: max by (job, subject) (django_outbox_problems{code="no_consumer", level="error"}) > 0
        for: 15s
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#no-consumer-is-running
          summary: No process is consuming {{ $labels.subject }}, and messages are waiting.
          description: >-
            Start manage.py outbox_consume or the Celery worker. No messages are lost.

      - alert: OutboxConsumerFailing
        expr: max by (job, subject) (django_outbox_problems{code="consumer_failing", level="error"}) > 0
        for: 15s
        # The problem can disappear between two retries. This needs Prometheus 2.42.
        keep_firing_for: 10m
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-consumer-is-failing
          summary: Most attempts of {{ $labels.subject }} fail.
          description: >-
            The dashboard shows the last error. Fix the handler, and then requeue any dead letters.

      - alert: OutboxQueueMissing
        expr: max by (job, subject) (django_outbox_problems{code="queue_missing"}) > 0
        for: 30s
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-queue-was-deleted
          summary: The queue {{ $labels.subject }} does not exist, and its messages are lost.
          description: >-
            Run manage.py outbox_topology, and then replay the messages that the queue has missed.

      - alert: OutboxEventsMissing
        expr: max by (job, subject) (django_outbox_problems{code="events_missing"}) > 0
        for: 30s
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#events-are-missing
          summary: Events are missing in the queue {{ $labels.subject }}.
          description: >-
            Run the replay that the dashboard shows in the sender.

      - alert: OutboxSubscriptionMissing
        expr: max by (job, subject) (django_outbox_problems{code="subscription_missing"}) > 0
        for: 30s
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-topic-is-not-subscribed
          summary: "{{ $labels.subject }} is not subscribed to one of its topics, and misses those messages."
          description: >-
            Run manage.py outbox_topology or migrate, and then replay the messages that were missed.

      - alert: OutboxWorkerKilled
        expr: max by (job, subject) (django_outbox_problems{code="worker_killed"}) > 0
        for: 30s
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-message-kills-its-worker
          summary: Workers keep dying while {{ $labels.subject }} handles the same message.
          description: >-
            The dashboard names the message. Fix the handler, or discard the message.

      - alert: OutboxHandlerHangs
        expr: max by (job, subject) (django_outbox_problems{code="handler_hangs"}) > 0
        for: 1m
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-handler-hangs
          summary: A handler of {{ $labels.subject }} has been running for too long.
          description: >-
            The dashboard names the handler, its worker and the message. Look for a lock or a request without a timeout.

      - alert: OutboxConsumerBlocked
        expr: max by (job, subject) (django_outbox_problems{code="consumer_blocked"}) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#messages-are-blocked
          summary: Messages for {{ $labels.subject }} wait behind an earlier one of their aggregate.
          description: >-
            The dashboard names the earlier message. Retry, requeue or discard it.

      - alert: OutboxPostponed
        expr: max by (job, subject) (django_outbox_problems{code="postponed"}) > 0
        for: 1m
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-message-is-postponed-for-too-long
          summary: A message for {{ $labels.subject }} has been postponed for longer than ALERT_AGE.
          description: >-
            The dashboard names the message and the reason. It never becomes a dead letter by itself.

      - alert: OutboxNotPruned
        expr: max by (job, subject) (django_outbox_problems{code="not_pruned"}) > 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#old-messages-are-not-pruned
          summary: Old messages are not being pruned.
          description: >-
            Check that Celery beat runs. Without Celery, add --prune to outbox_relay or outbox_consume.

      - alert: OutboxSenderMissing
        expr: max by (job, subject) (django_outbox_problems{code="webhook_sender_missing"}) > 0
        for: 2m
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-process-has-disappeared
          summary: Webhook senders have disappeared and have not been replaced.
          description: >-
            These processes were killed, or their machine is down. Start replacements.

      - alert: OutboxMissingKey
        expr: max by (job, subject) (django_outbox_problems{code="missing_key"}) > 0
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-key-is-missing
          summary: Messages cannot be decrypted, because the right key is not available.
          description: >-
            Add the key to the consumer's keyring, or restore access to its key provider.

      - alert: OutboxCallsMissing
        expr: max by (job) (django_outbox_problems{code="calls_missing"}) > 0
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#calls-are-missing
          summary: Calls of durable tasks did not run, because they were not in the database.
          description: >-
            Search the workers' logs for call_missing.

      - alert: OutboxQueueNotStored
        expr: max by (job, subject) (django_outbox_problems{code=~"reader_failing|reader_standing_by", level!="info"}) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-queue-is-not-stored
          summary: The durable inbox has a problem with the queue {{ $labels.subject }}.
          description: >-
            Run manage.py outbox_stats, which shows the reader's error or the other consumer.

      - alert: OutboxEventsUnhandled
        expr: max by (job, subject) (django_outbox_problems{code="events_unhandled"}) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#received-events-are-not-handled
          summary: Received events wait at {{ $labels.subject }}, because no code handles them.
          description: >-
            Deploy a task that handles the events, or discard them.

      - alert: OutboxUnknownToWorkers
        expr: max by (job, subject) (django_outbox_problems{code="unknown_to_workers"}) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#workers-do-not-know-a-message
          summary: Messages for {{ $labels.subject }} wait for workers with newer code.
          description: >-
            Start workers with the code that handles them, or discard the waiting deliveries.

      - alert: OutboxConsumerBehind
        expr: max by (job, subject) (django_outbox_problems{code="consumer_behind"}) > 0
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-consumer-is-falling-behind
          summary: The consumer {{ $labels.subject }} is falling behind.
          description: >-
            Check whether a handler hangs. Otherwise, make it faster or start more consumers.

      - alert: OutboxConsumerLate
        expr: max by (job, subject) (django_outbox_problems{code="consumer_behind", level="error"}) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-consumer-is-falling-behind
          summary: Messages for {{ $labels.subject }} have waited for longer than ALERT_AGE.
          description: >-
            Check whether a handler hangs. Otherwise, make it faster or start more consumers.

      - alert: OutboxLimitTooLow
        # A limited consumer is never reported as behind. A backlog that shrinks, such as a newsletter's, is intended,
        # unless it has grown within an hour in which it was never empty: then batches arrive faster than they finish.
        expr: |
          max by (job, subject) (django_outbox_problems{code="at_limit", level="warning"}) > 0
            unless on (job, subject) label_replace(
              max by (job, name) (django_outbox_flow_backlog{kind="consumer"})
                < max by (job, name) (django_outbox_flow_backlog{kind="consumer"} offset 15m)
              unless (
                max by (job, name) (django_outbox_flow_backlog{kind="consumer"})
                  > max by (job, name) (django_outbox_flow_backlog{kind="consumer"} offset 1h)
                and min by (job, name) (min_over_time(django_outbox_flow_backlog{kind="consumer"}[1h])) > 0
              ),
              "subject", "$1", "name", "(.*)"
            )
        for: 30m
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-consumer-is-falling-behind
          summary: "{{ $labels.subject }} is at its limit, and its backlog is not shrinking."
          description: >-
            More workers do not help. Raise its max_rate or max_concurrency, or send fewer messages.

      - alert: OutboxConsumerMissing
        expr: max by (job) (django_outbox_problems{code="consumer_missing"}) > 0
        for: 2m
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-process-has-disappeared
          summary: Consumer processes have disappeared and have not been replaced.
          description: >-
            These processes were killed, or their machine is down. Start replacements.

      - alert: OutboxBrokerUnreachable
        expr: max by (job, subject) (django_outbox_problems{code="broker_unreachable"}) > 0
        for: 2m
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-broker-is-down
          summary: The broker of {{ $labels.subject }} does not answer.
          description: >-
            The state of its queues is unknown. Check the broker, the network and the credentials.

      - alert: OutboxDeadDeliveries
        expr: max by (job, name) (django_outbox_flow_dead{transport="database", kind=~"consumer|publisher"}) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#dead-letters
          summary: "{{ $value }} deliveries to {{ $labels.name }} are dead."
          description: >-
            Run manage.py outbox_dead_letters to see why, fix the cause, and then requeue or discard them.

      - alert: OutboxServiceDown
        expr: max by (job, kind, name) (django_outbox_outage_seconds) > 300
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-consumer-waits-for-a-service
          summary: The {{ $labels.kind }} {{ $labels.name }} has waited for a service for {{ $value | humanizeDuration }}.
          description: >-
            It continues by itself when the service is back. Run manage.py outbox_stats to see the error.

      - alert: OutboxPausedLong
        expr: max by (job, kind, name) (django_outbox_paused_seconds) > 86400
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#work-is-paused
          summary: The {{ $labels.kind }} {{ $labels.name }} has been paused for {{ $value | humanizeDuration }}.
          description: >-
            Its messages pile up. Run manage.py outbox_pause to see who paused it and why.

      - alert: OutboxPauseIgnored
        expr: max by (job, subject) (django_outbox_problems{code="pause_ignored"}) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#work-is-paused
          summary: A process ignores a pause.
          description: >-
            It is a Celery worker or another service. Stop it.

      - alert: OutboxScheduleNotRunning
        expr: max by (job, subject) (django_outbox_problems{code=~"schedule_overdue|schedule_failing|schedule_not_started", level!="info"}) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#a-schedule-does-not-run
          summary: The schedule {{ $labels.subject }} is not being enqueued.
          description: >-
            No relay with this schedule is running, or its message cannot be built. The dashboard shows which.

      - alert: OutboxWebhooksNotSent
        expr: max by (job, code) (django_outbox_problems{code=~"no_webhook_sender|webhook_endpoints_unreadable"}) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#webhooks-are-not-sent
          summary: "Webhooks are not being sent ({{ $labels.code }})."
          description: >-
            Check that manage.py outbox_webhooks is running, and that it has the current keyring. No events are lost.

      - alert: OutboxWebhooksBehind
        expr: max by (job) (django_outbox_problems{code="webhooks_behind"}) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#webhooks-are-not-sent
          summary: Webhooks are late for an endpoint that answers.
          description: >-
            Raise the endpoint's concurrency limit, or start another manage.py outbox_webhooks.

      - alert: OutboxUnwatched
        # The second line detects a job that reported within the last day and no longer does. The next two detect
        # a job that has reported for less than half of the last five minutes, because its process keeps dying.
        expr: |
          max by (job, database) (django_outbox_database_up) < 1
            or (max by (job) (max_over_time(django_outbox_database_up[1d])) unless max by (job) (django_outbox_database_up))
            or (sum_over_time((max by (job) (django_outbox_database_up))[5m:15s]) < 10
              and max by (job) (max_over_time(django_outbox_database_up[1d] offset 5m)))
            or absent_over_time(django_outbox_database_up[1d])
        for: 90s
        labels: { severity: page }
        annotations:
          runbook_url: https://outbox-docs.example/howto/stuck-messages.html#the-status-is-unknown
          summary: The outbox metrics are unavailable.
          description: >-
            Either no process is serving the outbox metrics, or no process can read the outbox tables. If a relay
            served them, that relay may have died, so that no messages are published.
