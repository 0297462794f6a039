# Scale relays by the number of messages that are due, and consumers by the length of their queue.
# https://keda.sh/docs/latest/reference/scaledobject-spec/
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: outbox-relay
spec:
  scaleTargetRef:
    name: outbox-relay
  # Keep at least one relay, because the relays export the metric that this trigger reads.
  minReplicaCount: 1
  # Relays take turns to claim ordered messages, so more than a few rarely help.
  maxReplicaCount: 4
  pollingInterval: 15
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        # Keep the extra replicas for five minutes after the backlog is gone, because it may come back.
        scaleDown: { stabilizationWindowSeconds: 300 }
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus.monitoring:9090
        query: max(django_outbox_messages{state="ready"})
        threshold: "5000"
        activationThreshold: "0"
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: outbox-consumer-ledger
spec:
  scaleTargetRef:
    name: outbox-consumer-ledger
  minReplicaCount: 1
  maxReplicaCount: 10
  pollingInterval: 15
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        # Keep the extra replicas for five minutes after the backlog is gone, because it may come back.
        scaleDown: { stabilizationWindowSeconds: 300 }
  # This is for a queue with "NEEDS_ORDER": False. With PARTITIONS, further replicas only stand by.
  # With the database transport, also in Celery's workers, the broker's queue stays almost empty.
  # Use a Prometheus trigger with this query instead:
  #   max(django_outbox_deliveries{kind="consumer", name="ledger", state="due"})
  triggers:
    - type: rabbitmq
      metadata:
        hostFromEnv: OUTBOX_BROKER_URL
        protocol: amqp
        queueName: ledger
        mode: QueueLength
        value: "1000"
