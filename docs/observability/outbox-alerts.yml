# Alert rules for Prometheus. The metrics are described in docs/reference/monitoring.md.
#   promtool check rules outbox-alerts.yml
groups:
  - name: django-outbox
    rules:
      - alert: OutboxMessagesWait
        expr: max(django_outbox_oldest_due_seconds) > 300
        for: 1m
        labels: { severity: page }
        annotations:
          summary: A message has been due for {{ $value | humanizeDuration }}.
          description: >-
            The message is not being published. Check the dashboard in the Django admin. Possible causes are
            that no relay is running, a broker is down, an earlier message of the same aggregate keeps
            failing, or the relays are too slow.

      - alert: OutboxNoRelay
        expr: max(django_outbox_relays_alive) < 1
        for: 2m
        labels: { severity: page }
        annotations:
          summary: No relay is running.
          description: >-
            New messages are stored but not published. Start manage.py outbox_relay. No messages are lost.

      - alert: OutboxBrokerDown
        expr: max by (publisher) (django_outbox_relay_breakers_open) > 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: The broker of {{ $labels.publisher }} is not accepting messages.
          description: >-
            Messages wait without using up attempts, and the relays resume automatically. Check whether the
            broker is running, whether it has a resource alarm, and whether its password has changed.

      - alert: OutboxCallsUnresolved
        expr: max(django_outbox_oldest_unresolved_call_seconds) > 300
        for: 1m
        labels: { severity: page }
        annotations:
          summary: The outcome of a call to another system has been unknown for {{ $value | humanizeDuration }}.
          description: >-
            The external request may or may not have taken effect. The Django admin lists these requests. If
            the consumer passes a look_up function, replay the message. Otherwise check the outcome in the
            other system.

      - alert: OutboxRelayMissing
        expr: max(django_outbox_relays_missing) > 0
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} relays have disappeared and have not been replaced."
          description: >-
            These relays were killed, or their machine is down. The other relays keep publishing. Start
            manage.py outbox_relay again to replace them.

      - alert: OutboxDeadMessages
        expr: max(django_outbox_messages{state="dead"}) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} messages are dead."
          description: >-
            The relay has stopped retrying these messages. Read the error in the Django admin, fix the cause,
            and then requeue or discard the messages.

      - alert: OutboxDeadLetters
        # Listing dead letters briefly removes them from their queue, so use the maximum over five minutes.
        expr: max by (queue) (max_over_time(django_outbox_dead_letters[5m])) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} dead letters are waiting in {{ $labels.queue }}."
          description: >-
            This service's consumers could not process these messages. Run manage.py outbox_dead_letters to
            see why, fix the cause, and then requeue or discard the messages.

      - alert: OutboxAttemptsFail
        expr: sum by (topic, cause) (rate(django_outbox_retried_total[10m])) > 0.05
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: Attempts to publish {{ $labels.topic }} fail ({{ $labels.cause }}).
          description: >-
            The messages are retried at growing intervals, and are marked as dead after the last attempt.

      - alert: OutboxLeasesLost
        expr: sum(increase(django_outbox_leases_lost_total[30m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value | humanize }} messages lost their lease before their outcome was recorded."
          description: >-
            These messages may be delivered twice. Consumers that use the inbox skip the duplicate. Either
            publishing takes longer than the LEASE setting allows, or a relay was paused.

      - alert: OutboxConsumerFails
        expr: |
          sum by (consumer) (rate(django_outbox_consumed_total{outcome="failed"}[10m]))
            > 0.1 * sum by (consumer) (rate(django_outbox_consumed_total[10m]))
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: More than a tenth of the deliveries to {{ $labels.consumer }} fail.
          description: >-
            Failed messages are redelivered, and are dead-lettered after the last attempt. The consumer's log
            shows which exception was raised.

      - alert: OutboxUnwatched
        expr: max(django_outbox_database_up) < 1 or absent(django_outbox_database_up)
        for: 5m
        labels: { severity: page }
        annotations:
          summary: The outbox metrics are unavailable.
          description: >-
            Either no process is serving the outbox metrics, or no process can read the outbox tables.
