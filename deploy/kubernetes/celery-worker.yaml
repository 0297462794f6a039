# The Celery workers run your tasks, the relay and the consumers. If you add -Q, list the default
# queue there too.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: celery-worker
  labels: { app.kubernetes.io/name: celery-worker }
spec:
  replicas: 2
  selector:
    matchLabels: { app.kubernetes.io/name: celery-worker }
  template:
    metadata:
      labels: { app.kubernetes.io/name: celery-worker }
    spec:
      # A worker finishes its running tasks before it stops. Allow more time than your slowest task needs.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: worker
          image: registry.example.com/billing:1.0
          command: [celery]
          args: [-A, project, worker, --concurrency=2, --loglevel=INFO]
          envFrom:
            - secretRef: { name: billing }
          volumeMounts:
            - { name: tmp, mountPath: /tmp }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests: { cpu: 100m, memory: 384Mi }
            limits: { memory: 1Gi }
      volumes:
        - name: tmp
          emptyDir: {}
