apiVersion: apps/v1
kind: Deployment
metadata:
  name: outbox-relay
  labels: { app.kubernetes.io/name: outbox-relay }
spec:
  # Run two relays, so that one keeps publishing while the other is replaced. If you use KEDA
  # (keda.yaml), remove this line.
  replicas: 2
  selector:
    matchLabels: { app.kubernetes.io/name: outbox-relay }
  template:
    metadata:
      labels: { app.kubernetes.io/name: outbox-relay }
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9300"
    spec:
      # Must be longer than OUTBOX["SHUTDOWN_TIMEOUT"] (20 s). After SIGTERM, the relay waits for outstanding
      # confirms and releases its other messages. If it is killed earlier, they wait until their lease expires.
      terminationGracePeriodSeconds: 45
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: relay
          image: registry.example.com/billing:1.0
          args:
            - outbox_relay
            - --prune
            - --liveness-file=/run/outbox/alive
            - --readiness-file=/run/outbox/ready
            - --metrics-port=9300
            - --metrics-host=0.0.0.0
          envFrom:
            - secretRef: { name: billing }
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
          # The relay touches the file even while the broker or the database is down, because a restart would
          # not help then. One loop iteration may take as long as OUTBOX["LEASE"] (60 s).
          livenessProbe:
            exec: { command: [sh, -c, 'test -n "$(find /run/outbox/alive -mmin -3)"'] }
            periodSeconds: 30
            failureThreshold: 2
          # The relay is ready when it can reach the database and every broker. It receives no traffic, but
          # this probe stops a rollout whose settings are wrong.
          readinessProbe:
            exec: { command: [test, -f, /run/outbox/ready] }
            periodSeconds: 5
      volumes:
        - name: run
          emptyDir: { medium: Memory, sizeLimit: 1Mi }
