apiVersion: apps/v1
kind: Deployment
metadata:
  name: outbox-consumer-ledger
  labels: { app.kubernetes.io/name: outbox-consumer-ledger }
spec:
  replicas: 2
  selector:
    matchLabels: { app.kubernetes.io/name: outbox-consumer-ledger }
  template:
    metadata:
      labels: { app.kubernetes.io/name: outbox-consumer-ledger }
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9300"
    spec:
      # A consumer finishes its current message before it stops. Allow more time than your slowest handler needs.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: consumer
          image: registry.example.com/ledger:1.0
          args:
            - outbox_consume
            # With the database transport, replace this line with --consumers=ledger, or remove it.
            - --queue=ledger
            - --processes=2
            - --max-memory=150
            - --liveness-file=/run/outbox/alive
            - --metrics-port=9300
            - --metrics-host=0.0.0.0
          envFrom:
            - secretRef: { name: ledger }
          ports:
            - { name: metrics, containerPort: 9300 }
          volumeMounts:
            - { name: run, mountPath: /run/outbox }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests: { cpu: 100m, memory: 128Mi }
            limits: { memory: 512Mi }
          startupProbe:
            exec: { command: [test, -f, /run/outbox/alive] }
            periodSeconds: 2
            failureThreshold: 60
          # The consumer touches the file between messages. Allow more time than your slowest handler needs.
          livenessProbe:
            exec: { command: [sh, -c, 'test -n "$(find /run/outbox/alive -mmin -3)"'] }
            periodSeconds: 30
            failureThreshold: 2
      volumes:
        - name: run
          emptyDir: { medium: Memory, sizeLimit: 1Mi }
