# Add this file to compose.yaml to run a Celery worker and beat instead of the relay and the consumer.
# Replace "project" with the package that contains your celery.py, then run:
#   docker compose -f compose.yaml -f compose.celery.yaml up --build

x-celery: &celery
  environment:
    # Celery reads this variable itself, and prefers it to the URL in your settings.
    CELERY_BROKER_URL: amqp://outbox:outbox@rabbitmq//

services:
  migrate: *celery
  topology: *celery
  web: *celery

  # A service with a profile does not start unless you ask for that profile.
  relay:
    profiles: [without-celery]
  consumer:
    profiles: [without-celery]

  celery-worker:
    <<: *celery
    extends: { file: compose.yaml, service: topology }
    entrypoint: ["celery"]
    command: ["-A", "project", "worker", "--concurrency=2", "--loglevel=INFO"]
    restart: unless-stopped
    # A worker finishes its running tasks before it stops. Allow more time than your slowest task needs.
    stop_grace_period: 60s
    depends_on:
      topology: { condition: service_completed_successfully }

  # Run exactly one beat. It starts your periodic tasks and schedules.
  celery-beat:
    <<: *celery
    extends: { file: compose.yaml, service: topology }
    entrypoint: ["celery"]
    command: ["-A", "project", "beat", "--schedule=/tmp/beat-schedule", "--loglevel=INFO"]
    restart: unless-stopped
    depends_on:
      topology: { condition: service_completed_successfully }
