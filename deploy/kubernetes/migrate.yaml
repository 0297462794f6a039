# Run this job before each rollout. It migrates the database, then declares the broker's exchanges and queues.
# If your events pass through neither RabbitMQ nor Kafka, the second step does nothing.
apiVersion: batch/v1
kind: Job
metadata:
  name: outbox-migrate
spec:
  backoffLimit: 3
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: { type: RuntimeDefault }
      initContainers:
        - name: migrate
          image: registry.example.com/billing:1.0
          args: [migrate, --no-input]
          envFrom:
            - secretRef: { name: billing }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests: { cpu: 50m, memory: 128Mi }
            limits: { memory: 256Mi }
      containers:
        - name: topology
          image: registry.example.com/billing:1.0
          args: [outbox_topology]
          envFrom:
            - secretRef: { name: billing }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests: { cpu: 50m, memory: 128Mi }
            limits: { memory: 256Mi }
