# Celery beat starts your periodic tasks and schedules. While it is down, those wait.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: celery-beat
  labels: { app.kubernetes.io/name: celery-beat }
spec:
  # Run exactly one, also during a rollout. A second one would start each periodic task twice.
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels: { app.kubernetes.io/name: celery-beat }
  template:
    metadata:
      labels: { app.kubernetes.io/name: celery-beat }
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: beat
          image: registry.example.com/billing:1.0
          command: [celery]
          args: [-A, project, beat, --schedule=/tmp/beat-schedule, --loglevel=INFO]
          envFrom:
            - secretRef: { name: billing }
          volumeMounts:
            - { name: tmp, mountPath: /tmp }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests: { cpu: 100m, memory: 128Mi }
            limits: { memory: 256Mi }
      volumes:
        - name: tmp
          emptyDir: {}
